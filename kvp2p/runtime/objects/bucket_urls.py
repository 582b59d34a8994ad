"""The URLs of object stores. Commands check them, so this module needs no extra."""

import re
from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote

from kvp2p.core.errors import ArchiveError
from kvp2p.core.limits import URL_CHARS_MAX

_URL: Final = re.compile(r"(s3|gs|az)://[\w.-]+(/[\w.=+-]+)*|file://(/[^/?#]+)+", re.ASCII)
_FILE: Final = "file://"


def checked_url(url: str) -> str:
    """Return the URL of a bucket in one spelling, so URLs can be compared. Raises ArchiveError."""
    url = url.rstrip("/")
    scheme, _, place = unquote(url, errors="surrogateescape").partition("://")
    has_plain_segments = {"", ".", ".."}.isdisjoint(place.removeprefix("/").split("/"))
    is_valid = _URL.fullmatch(url) and has_plain_segments and place.isprintable()
    if is_valid and scheme == "file":
        url = _FILE + quote(place)
    if not is_valid or len(url) > URL_CHARS_MAX:
        # Do not show the URL: it could have a password.
        raise ArchiveError(
            "invalid URL of a bucket; use s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, "
            f"az://CONTAINER/PREFIX or file:///ABSOLUTE/PATH, with at most {URL_CHARS_MAX} "
            "printable characters, and no segment . or .. in it. Credentials and the address of "
            "the server belong in the environment"
        )
    return url


def directory_of(url: str) -> Path | None:
    """Return the directory that a checked `file://` URL names, or None for any other URL."""
    return Path(unquote(url.removeprefix(_FILE))) if url.startswith(_FILE) else None


def create_directory(url: str) -> None:
    """Create the directory of a `file://` URL, if it is missing. Raises ArchiveError."""
    if (directory := directory_of(url)) is not None:
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            message = f"{directory} cannot be created: {error.strerror}. Choose another directory"
            raise ArchiveError(message) from error
