"""`kvp2p token create`, `grant`, `list`, `revoke`, `recover` and `url`.

`create` and `recover` print only the token to stdout, so that scripts can read it. The token is
shown only once. If it cannot be printed, it is revoked.

`recover` uses the unix socket in the data directory of the leader, and sends only the hash of the
token. A user who may open this socket may also read all data, so it needs no other permission.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import socket
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final
from urllib.parse import quote

from kvp2p.cli.admin.grants import NAMED_MAX, children_to_decide, describe_left, grants_left_by
from kvp2p.cli.admin.token_lists import ask_for_tokens, format_limits, format_scopes, print_tokens
from kvp2p.cli.options import rights as options
from kvp2p.cli.options.keys import Namespace, Prefix
from kvp2p.cli.options.local_node import Directory, require_socket_version
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import Json, with_session
from kvp2p.core import limits
from kvp2p.path_checks import is_file
from kvp2p.schema.admin_documents import Grant, TokenInfo, TrustList
from kvp2p.schema.admin_requests import RightsRequest, TokenRequest
from kvp2p.schema.status.wording import counted
from kvp2p.tools.failures import NOT_PRINTED, REFUSED, USAGE, Failure, unknown, usage
from kvp2p.tools.output import escaped, moment, print_json, say, undone_if_not_printed
from kvp2p.tools.session import Session, report

if TYPE_CHECKING:
    from kvp2p.core.data.operations import Outcome

CONNECT_SECONDS: Final = 5.0
# The shortest time for which a token can be valid. A guess: a node whose clock is ahead by more
# than this time never accepts the token.
EXPIRES_IN_S_MIN: Final = 60
_TokenId = Annotated[str, Argument(help="Id of the token, from `token list`, or the token itself.")]


def _id_of(given: str) -> str:
    """Return the id for a token or an id. A token must stay out of paths, which proxies log."""
    from kvp2p.core.data.system_rows import TOKEN_MARK, hash_token

    return hash_token(given).hex()[:16] if given.startswith(TOKEN_MARK) else given


@with_session
def create(
    session: Session,
    name: Annotated[str, Argument(help="Name of the token.")],
    permission: options.Everywhere = None,
    read: options.Read = None,
    write: options.Write = None,
    write_only: options.WriteOnly = None,
    evaluate: options.Evaluate = None,
    admin: options.Admin = None,
    write_prefix: options.WritePrefix = None,
    prefix: options.KeyPrefix = None,
    account: options.Account = None,
    expires_in: Annotated[
        int | None, Option(help="Seconds until the token expires.", min=EXPIRES_IN_S_MIN)
    ] = None,
    requests_per_second: Annotated[
        int | None,
        Option(
            help="Limit for the requests to each node.",
            min=1,
            max=limits.TOKEN_REQUESTS_PER_SECOND_MAX,
        ),
    ] = None,
    bytes_per_second: Annotated[
        int | None,
        Option(
            help="Limit for requests and responses together, at each node.",
            min=1,
            max=limits.TOKEN_BYTES_PER_SECOND_MAX,
        ),
    ] = None,
    address: Annotated[
        list[str] | None,
        Option(
            help="Address range that may use the token. With a ! before it, one that may not. "
            "Repeatable.",
            metavar="RANGE",
        ),
    ] = None,
) -> None:
    """Create a token and print it. It cannot be shown again.

    read      get and list keys, read metrics
    write     put and delete keys; does not include read
    evaluate  evaluate feature flags, but not read their rules; part of read
    metrics   read /metrics, and no key
    admin     all of this, and namespaces, tokens and status

    --permission grants one of these in the whole account. The other options grant them in single
    namespaces. A token that is limited to namespaces cannot administer the cluster.

    Your own token becomes the parent. The new token inherits its expiry, addresses and rates,
    and can only narrow them. A parent and all its descendants share the parent's rates.

    Examples:
      kvp2p token create web --read settings
      kvp2p token create berlin --read prices --write shop-berlin --write-only sales
      kvp2p token create worker -p read -p write --expires-in 86400
      kvp2p token create prometheus -p metrics
      kvp2p token create till-7 --read prices --write orders --write-prefix orders=till-7/
      kvp2p token create shop -p read --requests-per-second 100 --address 10.0.0.0/8
    """
    rights = options.rights_fields(
        permission=permission,
        read=read,
        write=write,
        write_only=write_only,
        evaluate=evaluate,
        admin=admin,
        write_prefix=write_prefix,
    )
    document = TokenRequest(
        **rights,
        name=name,
        prefixes=prefix or None,
        account=account,
        expires_at=None if expires_in is None else int(time.time()) + expires_in,
        requests_per_second=requests_per_second,
        bytes_per_second=bytes_per_second,
        addresses=address or None,
    )
    created = session.ask(TokenInfo, "POST", "/tokens", document)
    with undone_if_not_printed(lambda: _revoke_unseen(session, created.id)):
        options.warn_of_open_prefixes(options.prefixes_in(rights, prefix))
        _warn_of_expiry(document, created)
        if session.as_json:
            print_json(created)
            return
        sys.stdout.write(created.token + "\n")
        say(
            f"Store the token now: it cannot be shown again. Its id is {created.id}, "
            f"its permissions: {', '.join(created.permissions)}."
        )


def _warn_of_expiry(asked: TokenRequest, created: TokenInfo) -> None:
    """Warn of an expiry that the user has not asked for."""
    if created.expires_at is not None and asked.expires_at is None:
        say(
            f"Warning: the new token expires with your own, at {moment(created.expires_at)}. "
            "For a lasting token, use an admin token that does not expire."
        )


def _revoke_unseen(session: Session, token_id: str) -> None:
    """Revoke a new token that could not be printed."""
    try:
        session.api("DELETE", f"/tokens/{token_id}")
    except Failure as failure:
        raise Failure(
            NOT_PRINTED,
            "not_printed",
            f"the new token could neither be printed nor revoked: {failure.message}",
            f"Revoke it: kvp2p token revoke {token_id}",
        ) from failure


@with_session
def grant(
    session: Session,
    token_id: _TokenId,
    permission: options.Everywhere = None,
    read: options.Read = None,
    write: options.Write = None,
    write_only: options.WriteOnly = None,
    evaluate: options.Evaluate = None,
    admin: options.Admin = None,
    write_prefix: options.WritePrefix = None,
) -> None:
    """Add rights to a token. Its secret stays, so its programs need no change.

    You need a token that could create this one: an admin of its account that does not expire
    earlier, and has no narrower rates or addresses. The token keeps its limits and its prefixes.
    To narrow a token, create a new one, and revoke the old one.

    Examples:
      kvp2p token grant 3f2a9c0d11e84b57 --read menus
      kvp2p token grant 3f2a9c0d11e84b57 --write-only returns --write-prefix returns=berlin/
    """
    rights = options.rights_fields(
        permission=permission,
        read=read,
        write=write,
        write_only=write_only,
        evaluate=evaluate,
        admin=admin,
        write_prefix=write_prefix,
    )
    path = f"/tokens/{quote(_id_of(token_id), safe='')}/grant"
    token = session.ask(TokenInfo, "POST", path, RightsRequest(**rights))
    options.warn_of_open_prefixes(options.prefixes_in(rights))
    titles = {}
    with contextlib.suppress(Failure), session.client() as client:  # the rights are granted
        titles = {found.id: found.title for found in client.namespaces()}
    text = (
        f"The token {token.name} has the permissions {', '.join(token.permissions)}. Its "
        f"namespaces: {format_scopes(token, titles, is_brief=True)}. Its limits: "
        f"{format_limits(token, titles)}."
    )
    report(session, token, escaped(text))


@with_session
def list_tokens(
    session: Session,
    signed_in: Annotated[
        bool, Option("--signed-in", help="List the tokens from trust rules instead.")
    ] = False,
) -> None:
    """List the tokens: ids, names, permissions and limits, but never the tokens themselves.

    USED is the last day, in UTC, on which a member has seen the token. It follows within a
    minute. Edges are not counted, so a cluster with edges says "unknown" instead of "never".

    PARENT is the id of the token that has created a token. A terminal shows this column if it
    is at least 100 characters wide.

    Example:
      kvp2p token list
    """
    document = ask_for_tokens(session, "signed_in=true" if signed_in else "signed_in=false")
    document.tokens = [token for token in document.tokens if bool(token.rule) == signed_in]
    if session.as_json:
        print_json(document)
        return
    print_tokens(document, shows_use=not signed_in)
    if signed_in:
        return
    with contextlib.suppress(Failure):  # the list is complete without this remark
        rules = session.ask(TrustList, "GET", "/trust").rules
        if others := sum(rule.live_tokens for rule in rules):
            say(f"--signed-in lists {counted(others, 'further token')} from trust rules.")


@with_session
def revoke(
    session: Session,
    token_id: _TokenId,
    with_children: Annotated[
        bool,
        Option("--with-children", help="Also revoke the tokens that it created, and theirs."),
    ] = False,
    keep_children: Annotated[
        bool, Option("--keep-children", help="Let the tokens that it created go on working.")
    ] = False,
) -> None:
    """Revoke a token. Each node refuses the token as soon as it has received the revocation.

    If it has created tokens or trust rules, you must choose: --with-children after a theft, or
    --keep-children if you only replace it. --with-children also works for a token that is revoked
    already. If your own token descends from the revoked one, it stays, with its own descendants,
    unless you have signed in.
    Join tokens and URL tokens always end with their token, as do the children of a signed-in one.

    Members, edges, an archive and a bucket that these tokens have added or changed keep their
    access. So do other tokens to which they have added rights. This command lists them, with the
    command that ends each one.

    The last admin token of the cluster cannot be revoked. Create another one first.
    Examples:
      kvp2p token revoke 3f2a9c0d11e84b57
      kvp2p token revoke 3f2a9c0d11e84b57 --with-children
      kvp2p token revoke 3f2a9c0d11e84b57 --keep-children
    """
    if with_children and keep_children:
        usage("--with-children and --keep-children exclude each other; remove one")
    token_id = _id_of(token_id)
    related = f"related_to={quote(token_id, safe='')}"
    try:
        tokens = ask_for_tokens(session, related, linearizable=True).tokens
    except Failure:
        if not (with_children or keep_children):
            raise
        # The list then decides nothing. A member that lags must not keep a stolen token alive.
        tokens = ask_for_tokens(session, related).tokens
    if any(token.id == token_id and _administers(token) for token in tokens):
        _refuse_last_admin(session, token_id)
    before = [token for token in tokens if token_id in token.ancestors]
    is_signed_in = any(token.rule for token in tokens if token.id == token_id)
    if not (with_children or keep_children or is_signed_in):
        with_children = _require_no_children(session, token_id, before)
    remarks = _other_sign_ins(token_id, tokens)
    query = "?with_children=true" if with_children else ""
    session.api("DELETE", f"/tokens/{quote(token_id, safe='')}{query}")
    with_children |= is_signed_in
    left = [] if with_children else before
    with contextlib.suppress(Failure):  # this command's own token may be revoked now
        tokens = ask_for_tokens(session, related, linearizable=True).tokens
        left = [token for token in tokens if token_id in token.ancestors]
    left_ids = {token.id for token in left}
    taken = [token for token in before if with_children and token.id not in left_ids]
    lines = [f"Revoked, with {_named(taken)}" if taken else "Revoked."]
    if left:
        lines.append(f"Not revoked: {_named(left)}")
    if left and not with_children:
        lines.append(f"To revoke them too: kvp2p token revoke {token_id} --with-children")
    grants = grants_left_by(session, token_id)
    lines += describe_left(grants, token_id) + remarks
    document = {
        "revoked": token_id,
        "descendants_revoked": [token.id for token in taken],
        "descendants_left": [token.id for token in left],
        "access_left": grants,
    }
    if session.as_json:
        print_json(document)
        return
    for line in lines:
        say(line)


def _require_no_children(session: Session, token_id: str, listed: list[TokenInfo]) -> bool:
    """Raise Failure if the user must decide about the descendants of a token.

    Return True if the leader confirms that there are none. The revocation must then include
    descendants, because a thief may create one meanwhile.
    """
    confirmed = children_to_decide(session, token_id)
    children = listed if confirmed is None else confirmed
    if not children:
        return confirmed is not None
    command = f"kvp2p token revoke {token_id}"
    raise Failure(
        USAGE,
        "has_children",
        escaped(f"nothing was revoked, because the token has {_named(children)}").removesuffix("."),
        f"If it was stolen, revoke them too: {command} --with-children\n"
        f"If you only replace it, keep them: {command} --keep-children",
    )


def _other_sign_ins(token_id: str, tokens: list[TokenInfo]) -> list[str]:
    """Return a warning if the subject of a signed-in token has further tokens."""
    from kvp2p.core.data.subjects import own_name

    subject = own_name(next((token.subject for token in tokens if token.id == token_id), ""))
    kept = (token for token in tokens if token_id not in (token.id, *token.ancestors))
    others = sum(own_name(token.subject).casefold() == subject.casefold() for token in kept)
    if not (subject and others):
        return []
    return [
        escaped(f"{subject} still has {counted(others, 'other token')}."),
        escaped(f"To revoke all: kvp2p trust sign-out {shlex.quote(subject)}"),
    ]


def _named(descendants: Sequence[TokenInfo | Grant]) -> str:
    names = [f"{token.name} ({token.id})" for token in descendants[:NAMED_MAX]]
    more = ", and others" if len(descendants) > NAMED_MAX else ""
    return f"{counted(len(descendants), 'descendant')}: {', '.join(names)}{more}."


@with_session
def url_token(
    session: Session,
    namespace: Namespace,
    prefix: Prefix = "",
    expires_in: Annotated[
        int,
        Option(
            help="Seconds until the token expires.",
            min=limits.URL_TOKEN_SECONDS_MIN,
            max=limits.URL_TOKEN_SECONDS_MAX,
        ),
    ] = limits.URL_TOKEN_SECONDS_DEFAULT,
    as_url: Annotated[
        bool, Option("--watch", help="Print the whole URL of a watch with values.")
    ] = False,
    key: Annotated[
        str | None,
        Option(help="Open only this key, and print its whole URL."),
    ] = None,
) -> None:
    """Print a short-lived token for URLs, as a browser needs it.

    It can only get, list and watch keys, at any node, as the query parameter token=.
    It is not stored, so `token list` does not show it. It ends early if your token is revoked.
    Pages of other sites also need their origin in [http] cors_origins of kvp2p.toml.

    Examples:
      kvp2p token url settings --prefix flags/ --expires-in 300
      curl -N "$(kvp2p token url settings --prefix flags/ --watch)"
      kvp2p token url media --key intro.mp4        for <video> or <img>
    """
    from kvp2p.client.failover import target_of

    if key is not None and (as_url or prefix):
        usage("--key opens one key, so it works neither with --prefix nor with --watch")
    with session.client() as client:
        made = client.url_token(namespace, prefix or None, key=key, expires_in_s=expires_in)
    document = {"token": made.token, "expires_at": made.expires_at}
    if key:
        url = document["key_url"] = client.url + target_of(namespace, key, token=made.token)
    else:
        watch = target_of(namespace, watch=True, values=True, prefix=prefix, token=made.token)
        url = document["watch_url"] = client.url + watch
    if session.as_json:
        print_json(document)
        return
    sys.stdout.write((url if as_url or key else made.token) + "\n")
    say(f"The token expires at {moment(made.expires_at)}.")


def _administers(token: TokenInfo) -> bool:
    is_lasting = not token.rule and (token.expires_at is None or token.expires_at > time.time())
    return is_lasting and "admin" in token.permissions and token.namespaces is None


def _refuse_last_admin(session: Session, token_id: str) -> None:
    """Raise Failure if the token is the last admin token of the cluster."""
    tokens = ask_for_tokens(session, "signed_in=false").tokens
    admins = {token.id for token in tokens if _administers(token)}
    if admins == {token_id}:
        raise Failure(
            USAGE,
            "last_admin_token",
            "this is the last admin token of the cluster and cannot be revoked",
            "Create another one first: kvp2p token create NAME -p admin",
        )


def recover(directory: Directory, as_json: Json = False) -> None:
    """Create a new admin token when all others are lost, and print it.

    Run this on the machine of the leader, as a user who may use the node's data directory. The
    audit log of the node records it.

    Example:
      kvp2p token recover --dir ./n1
    """
    from kvp2p.core.data.system_rows import hash_token
    from kvp2p.server.offline.data_directory import make_token

    text = make_token()
    token_hash = hash_token(text)
    _send(directory, token_hash)
    with undone_if_not_printed(lambda: _send(directory, token_hash, is_undone=True)):
        token_id = token_hash.hex()[:16]
        if as_json:
            print_json({"id": token_id, "token": text})
            return
        sys.stdout.write(text + "\n")
        say(
            f"Store the token now: it cannot be shown again. Its id is {token_id}. It may do "
            "everything. `kvp2p token list` shows the tokens that you may want to revoke."
        )


def _send(directory: Path, token_hash: bytes, *, is_undone: bool = False) -> None:
    """Let the node store the token, or revoke it again. Raises Failure."""
    import trio

    from kvp2p.core.data.operations import Ending
    from kvp2p.runtime import log_output

    log_output.configure("error", "console", "token-recover")
    _require_node(directory)
    # The path of a socket is limited to 107 bytes, so use a relative path.
    with contextlib.chdir(directory):
        outcome = trio.run(_admin_command, token_hash, is_undone)
    if outcome.ending is Ending.UNKNOWN:
        raise unknown(f"{outcome.message}. Run the command again")
    if outcome.ending is Ending.REFUSED:
        advice = (
            "Run this command on the machine of the leader, with the data directory of its node. "
            'If a majority of the voters is lost for good, follow the guide "Something is lost".'
            if outcome.code in ("not_leader", "no_leader")
            else None
        )
        raise Failure(REFUSED, outcome.code, outcome.message, advice)


def _require_node(directory: Path) -> None:
    """Raise Failure unless this user can connect to the running node of the directory."""
    from kvp2p.runtime.config import CONFIG_FILE, SOCKET_FILE

    try:
        if not is_file(directory / CONFIG_FILE):
            raise Failure(
                USAGE, "usage", f"{directory} is not the data directory of a node", "Check --dir."
            )
        with (
            contextlib.chdir(directory),
            socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connected,
        ):
            connected.connect(SOCKET_FILE)
    except PermissionError as error:
        raise Failure(
            REFUSED,
            "no_access",
            f"this user may not use {directory}",
            "Run the command as the user that runs the node, or as root.",
        ) from error
    except OSError as error:
        raise Failure(
            REFUSED,
            "not_running",
            f"the node in {directory} does not run ({os.strerror(error.errno or 0).lower()})",
            f"Start it: kvp2p serve --dir {shlex.quote(str(directory))}\n"
            "If you have, `kvp2p status` says what it waits for.",
        ) from error
    require_socket_version(directory)


async def _admin_command(token_hash: bytes, is_undone: bool) -> Outcome:
    import trio

    from kvp2p.core.data.operations import refused
    from kvp2p.runtime.config import SOCKET_FILE
    from kvp2p.runtime.ipc.messages import RecoverToken
    from kvp2p.runtime.ipc.node_client import NodeClient

    outcome = refused("node_unavailable", "the node process does not answer")
    async with trio.open_nursery() as nursery:
        node = NodeClient(SOCKET_FILE, "recover")
        await nursery.start(node.run)
        with trio.move_on_after(CONNECT_SECONDS):
            await node.wait_connected()
        if node.connected:
            outcome = await node.admin_command(
                lambda number: RecoverToken(number, token_hash, is_undone), limits.WRITE_DEADLINE_MS
            )
        nursery.cancel_scope.cancel()
    return outcome
