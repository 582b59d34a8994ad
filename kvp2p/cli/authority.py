"""`kvp2p join-token create`, and `kvp2p cluster ca` and `rotate-ca`.

`join-token create` and `cluster ca` print only the token or the certificates to stdout, so that
scripts can pass them on.
"""

from __future__ import annotations

import sys

import typer

from kvp2p.addresses import is_loopback, parse_mesh_url
from kvp2p.cli.output import add_command, say
from kvp2p.cli.session import Session, print_json, report, with_api_session
from kvp2p.diagnosis.wording import listed

join_token_app = typer.Typer(
    no_args_is_help=True, help="Let new machines join the cluster.", rich_markup_mode=None
)
cluster_app = typer.Typer(
    no_args_is_help=True, help="Manage the certificate authority.", rich_markup_mode=None
)


@with_api_session
def create(session: Session) -> None:
    """Print a join token, with which one new machine can join the cluster.

    It works once, and for an hour. On the new machine, pass it to `init`:
      kvp2p init --dir ./n2 --join TOKEN

    The token contains the address of the node that you ask, and the fingerprint of the
    cluster's certificate authority. So no attacker on the network can pose as it.
    """
    created = session.api("POST", "/admin/v1/join-tokens")
    if session.as_json:
        print_json(created)
        return
    sys.stdout.write(created["join_token"] + "\n")
    address = created["join_token"].partition("/")[0]
    if is_loopback(parse_mesh_url(f"wss://{address}")[0]):
        say(
            f"Only this machine can use it, because its node advertises {address}. For other "
            "machines, set `host` or `advertise` in kvp2p.toml, and restart the node."
        )
    say("It works once, and for an hour: kvp2p init --dir DIR --join TOKEN")


@with_api_session
def show_authority(session: Session) -> None:
    """Print the certificate that HTTPS clients of the cluster must trust, in PEM.

    Each node also has it in its directory, in the file ca.pem. It is not secret.

    Example:
      kvp2p cluster ca > ca.pem
    """
    authority = session.api("GET", "/admin/v1/authority")
    if session.as_json:
        print_json(authority)
    else:
        sys.stdout.write(authority["certificate"])


@with_api_session
def rotate_authority(session: Session) -> None:
    """Replace the cluster's certificate authority by a new one, without downtime.

    If a machine was stolen, first remove its node (kvp2p member remove), or it gets the new
    authority, too. Each node renews its certificate within seconds. Clients that trust the
    old authority go on working, but they also go on trusting it. So give them the new
    certificate: kvp2p cluster ca

    Example:
      kvp2p cluster rotate-ca
    """
    status = session.api("GET", "/admin/v1/status")
    away = [
        one["name"]
        for one in status["members"]
        if not one["linked"] and one["node_id"] != status["node_id"]
    ]
    authority = session.api("POST", "/admin/v1/authority/rotate")
    report(session, authority, f"The new authority has the fingerprint {authority['fingerprint']}.")
    say("Give clients the new certificate: kvp2p cluster ca > ca.pem")
    if away:
        say(
            f"Still members, but not connected: {listed(away)}. They get the new authority when "
            "they return. If a machine was stolen, remove its node, then run this command again."
        )


add_command(join_token_app, "create", create)
add_command(cluster_app, "ca", show_authority, only_reads=True)
add_command(cluster_app, "rotate-ca", rotate_authority)
