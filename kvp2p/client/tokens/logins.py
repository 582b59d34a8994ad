"""The files in which commands keep the tokens that they have got by signing in.

Decides: `kvp2p login` writes one file for each of its addresses. A command uses it only if all of
its own addresses are among those. The tokens for KVP2P_JWT_FILE are in other files, which only save
exchanges.
Keeps true: only their owner can read the files, and each is replaced in one step.
"""

import hashlib
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from kvp2p.client.tokens.sources import HeldToken, text_of


class Login(msgspec.Struct, frozen=True, kw_only=True):
    """Who has signed in, and where. Without a `jwt_file`, the tokens cannot be renewed.

    `tokens` has the newest one first. `jwt_digest` identifies the JWT that was exchanged for it.
    """

    urls: tuple[str, ...]
    rule: str
    jwt_file: str = ""
    jwt_digest: str = ""
    cluster_id: str = ""
    subject: str = ""
    tokens: tuple[HeldToken, ...] = ()


def digest_of(*texts: str) -> str:
    """Return a short name for some texts."""
    return hashlib.sha256(os.fsencode("\n".join(texts))).hexdigest()[:32]


def login_path(*names: str) -> Path:
    """Return the file for an address, or for a rule and a JWT file at some addresses."""
    state = os.environ.get("XDG_STATE_HOME") or "~/.local/state"
    # The method of Path raises for a user without a home, as in some containers.
    state = os.path.expanduser(state)  # noqa: PTH111
    folder = Path(state) if Path(state).is_absolute() else Path(os.devnull)
    return folder / "kvp2p" / "logins" / f"{digest_of(*names)}.json"


def parse_login(text: str) -> Login | None:
    """Return the login in the text of a file, or None if it is damaged."""
    try:
        return msgspec.json.decode(text, type=Login)
    except msgspec.DecodeError:
        return None


def stored_login(urls: Sequence[str]) -> Login | None:
    """Return what `kvp2p login` has stored for all these addresses, even if it has expired."""
    with suppress(OSError):
        login = parse_login(text_of(login_path(urls[0])))
        if login is not None and set(urls) <= set(login.urls):
            return login
    return None


def save_login(path: Path, login: Login) -> None:
    """Replace a file. Raises OSError."""
    import tempfile

    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    descriptor, name = tempfile.mkstemp(dir=path.parent)  # with the mode 0600
    try:
        with os.fdopen(descriptor, "wb") as new:
            new.write(msgspec.json.encode(login))
        Path(name).replace(path)
    finally:
        Path(name).unlink(missing_ok=True)
