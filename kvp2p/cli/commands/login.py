"""`kvp2p login`, `logout` and `token print`: get a token by a trust rule, and keep it.

Decides: `login` returns when each of its addresses knows the token, or names those that do not.
`client/tokens/` has the files, and the renewal.
"""

import os
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Final

from msgspec import structs

from kvp2p.cli.options.files import file_or_dash
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import Json, Url, session_of, with_session
from kvp2p.client.tokens import sign_in
from kvp2p.client.tokens.logins import Login, login_path, save_login, stored_login
from kvp2p.client.tokens.sources import FILE_BYTES_MAX, TokenSource
from kvp2p.core.backoff import next_wait
from kvp2p.path_checks import is_file
from kvp2p.tools.failures import INTERRUPTED, REFUSED, Failure, not_written, usage
from kvp2p.tools.output import escaped, moment, print_json, say
from kvp2p.tools.session import Session, report
from kvp2p.tools.standard_streams import DASH, open_input

# Guesses.
ARRIVAL_S_MAX: Final = 15.0
_ANSWER_S: Final = 3.0
_PAUSE_S_MIN: Final = 0.05
_PAUSE_S_MAX: Final = 1.0


def login(
    rule: Annotated[str, Argument(metavar="RULE", help="Name of a trust rule.")],
    jwt_file: Annotated[
        Path | None,
        Option(
            parser=file_or_dash,
            metavar="FILE",
            help="Exchange the JWT in this file; - is stdin. [default: use a browser]",
        ),
    ] = None,
    no_browser: Annotated[
        bool, Option("--no-browser", help="Only print the address for the browser.")
    ] = False,
    port: Annotated[
        int,
        Option(help="Where the browser comes back to; 0 is any free port.", min=0, max=65_535),
    ] = 0,
    timeout: Annotated[
        int, Option(metavar="SECONDS", help="How long to wait for the browser.", min=1, max=3_600)
    ] = 300,
    url: Url = None,
    as_json: Json = False,
) -> None:
    """Sign in by a trust rule. Store the token for later commands.

    A person signs in with a browser. The issuer must allow the redirect to
    http://127.0.0.1/callback, at any port or at the given --port. A job or a pod names a JWT file.
    Later commands read that file again, and renew the token at half of its life.

    The token is sent only to the addresses in --url, and one of them must be a member.
    --token, KVP2P_TOKEN, KVP2P_TOKEN_FILE and KVP2P_JWT_FILE come before a stored token.

    Examples:
      kvp2p login staff
      kvp2p login staff --no-browser --port 8250   # with ssh -L 8250:127.0.0.1:8250
      kvp2p login ci --jwt-file /var/run/secrets/kvp2p/jwt
    """
    session = session_of(url, None, as_json, needs_token=False)
    if jwt_file is not None and (no_browser or port):
        usage("--no-browser and --port are for a browser; leave them out with --jwt-file")
    new = Login(urls=session.urls, rule=rule, cluster_id=session.health.cluster_id)
    if jwt_file is None:
        form = _form_from_browser(session, rule, port, timeout, opens_browser=not no_browser)
    else:
        form = sign_in.jwt_form(_jwt_in(jwt_file))
        # A path such as /dev/stdin means another file in the next command.
        if jwt_file != DASH and is_file(jwt_file) and not _is_descriptor(jwt_file):
            new = structs.replace(new, jwt_file=str(jwt_file.absolute()))
    new = session.perform(lambda nodes: sign_in.exchange(nodes, new, form))
    deadline = time.monotonic() + ARRIVAL_S_MAX
    urls = tuple(url for url in new.urls if _await_token(session, url, new, deadline))
    new = structs.replace(new, urls=urls)
    for path in map(login_path, urls):
        try:
            save_login(path, new)
        except OSError as error:
            raise not_written(path.parent, error) from error
    token = new.tokens[0]
    expires_at = int(token.expires_at)
    document = {"rule": rule, "subject": new.subject, "id": token.id, "expires_at": expires_at}
    renewal = ", unless a command renews it" if new.jwt_file else ""
    text = (
        f"Signed in as {escaped(new.subject)}. The token expires at {moment(expires_at)}{renewal}."
    )
    report(session, document, text)
    for name in filter(os.environ.get, sign_in.VARIABLES):
        say(f"Warning: commands use {name} instead of this token. Run: unset {name}")


def _form_from_browser(
    session: Session, rule: str, port: int, timeout_s: int, *, opens_browser: bool
) -> dict[str, str]:
    from kvp2p.cli.browser_sign_in import code_form

    terms = session.perform(lambda nodes: sign_in.terms_of(nodes, rule))
    if not terms.client_id:
        needed = f"a JWT with the audience {terms.audience}"
        usage(f"the rule {rule} is not for browsers; give it {needed}, with --jwt-file")
    return code_form(terms, port=port, timeout_s=timeout_s, opens_browser=opens_browser)


def _jwt_in(file: Path) -> str:
    with open_input(file) as stream:
        if not (jwt := stream.read(FILE_BYTES_MAX).decode("ascii", "replace").strip()):
            usage(f"{stream.name} is empty; it must contain a JWT")
    return jwt


def _is_descriptor(file: Path) -> bool:
    return str(file).startswith(("/dev/std", "/dev/fd/", "/proc/"))


def _await_token(session: Session, url: str, new: Login, deadline: float) -> bool:
    """Wait until a node knows a new token. Return false if it belongs to another cluster."""
    node = replace(session, urls=(url,), timeout_s=_ANSWER_S)
    pause_s = _PAUSE_S_MIN
    try:
        if node.health.cluster_id != new.cluster_id:
            say(f"Warning: {url} belongs to another cluster, so the token is not for it.")
            return False
        while not _knows_token(replace(node, tokens=TokenSource(new.tokens[0].text))):
            if time.monotonic() >= deadline:
                why = "It lags, or it is an edge without any namespace of this token."
                say(f"Warning: {url} does not know the token yet. {why}")
                break
            time.sleep(pause_s)
            pause_s = next_wait(pause_s, first=_PAUSE_S_MIN, longest=_PAUSE_S_MAX)
    except Failure as failure:
        if failure.status == INTERRUPTED:
            raise
        say(f"Warning: {failure.message}")
    return True


def _knows_token(node: Session) -> bool:
    try:
        node.perform(lambda nodes: nodes.ask("GET", "/v1"))
    except Failure as failure:
        if failure.code not in ("unauthorized", "forbidden"):
            raise
        return failure.code == "forbidden"
    return True


def logout(url: Url = None, as_json: Json = False) -> None:
    """Sign out. Remove the token that `kvp2p login` has stored for these addresses.

    It also revokes the token, with all tokens and rules that it has created. This does not sign
    you out at the issuer.

    Examples:
      kvp2p logout
    """
    session = session_of(url, None, as_json, needs_token=False)
    found = {url: stored for url in session.urls if (stored := stored_login([url]))}
    for stored in found.values():
        for address in stored.urls:
            other = stored_login([address])
            if other and (other.urls, other.subject) == (stored.urls, stored.subject):
                try:
                    login_path(address).unlink()
                except OSError as error:
                    raise not_written(login_path(address), error) from error
    left = {end for stored in set(found.values()) for end in _revoke_all(session, stored)}
    text = "Signed out." if found else "No token is stored for this address."
    if left:
        text += f" The token is not revoked, and expires at {moment(max(left))}."
    report(session, {"was_signed_in": bool(found), "expires_at": max(left, default=None)}, text)


def _revoke_all(session: Session, stored: Login) -> list[int]:
    """Let the tokens of a login revoke themselves. Return the expiries of those that are left."""
    there = replace(session, urls=stored.urls)
    left, knows_newer = [], False
    for token in stored.tokens:  # the newest first
        if token.expires_at <= time.time():
            continue
        try:
            if there.health.cluster_id == stored.cluster_id:
                replace(there, tokens=TokenSource(token.text)).api("DELETE", f"/tokens/{token.id}")
                knows_newer = True
                continue
        except Failure as failure:
            if failure.status == INTERRUPTED:
                raise
            if knows_newer and failure.code == "unauthorized":  # so it was revoked before
                continue
        left.append(int(token.expires_at))
    return left


@with_session
def print_token(session: Session) -> None:
    """Print the token that commands use, for other programs such as curl and wrangler.

    With a JWT file, this signs in first, or renews a token after half of its life.

    Examples:
      curl -H "Authorization: Bearer $(kvp2p token print)" $KVP2P_URL/v1/settings/theme
      export CLOUDFLARE_API_TOKEN=$(kvp2p token print)
    """
    if session.tokens.is_empty:
        raise Failure(REFUSED, "unauthorized", "there is no token for this address")
    token = session.current_tokens()[0]
    if session.as_json:
        print_json({"token": token.text, "expires_at": int(token.expires_at) or None})
    else:
        sys.stdout.write(token.text + "\n")
