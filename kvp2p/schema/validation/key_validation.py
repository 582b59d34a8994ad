"""Which keys and titles of namespaces are valid. All protocols and the command line share this.

In and out: a key or a title in; a RequestError out. `core/limits.py` has the numbers.
"""

from typing import Final

from kvp2p.core.errors import RequestError
from kvp2p.core.ids import LOOKS_LIKE_ID
from kvp2p.core.limits import KEY_BYTES_MAX, NAMESPACE_TITLE_CHARS_MAX

UNDECODABLE: Final = "Could not URL-decode key name"


class InvalidKey(RequestError):
    """A key is invalid. Cloudflare's clients get `cloudflare_text` instead of the message."""

    def __init__(self, code: str, message: str, cloudflare_text: str) -> None:
        super().__init__(code, message, KEY_BYTES_MAX if code == "key_too_long" else None)
        self.cloudflare_text = cloudflare_text


def require_key(key: bytes) -> bytes:
    """Return a key, if it is valid: 1 to 512 bytes of UTF-8, but not . or .. Raises InvalidKey."""
    if len(key) > KEY_BYTES_MAX:
        raise key_too_long(key)
    if key in {b"", b".", b".."}:
        if not key:
            message = "the key is empty: the path ends with a slash, or `key` has no value"
            raise InvalidKey("bad_key", message, "Key names must not be empty")
        text = f'Illegal key name "{key.decode()}". Please use a different name.'
        raise InvalidKey("bad_key", 'a key must not be "." or ".."', text)
    if not key.isascii():
        require_utf8(key, "bad_key", "key")
    return key


def key_too_long(key: bytes) -> InvalidKey:
    """Return the error for a key or prefix that is too long."""
    return InvalidKey(
        "key_too_long",
        f"the key is {len(key)} bytes; the limit is {KEY_BYTES_MAX}",
        f"UTF-8 encoded length of {len(key)} exceeds key length limit of {KEY_BYTES_MAX}.",
    )


def require_utf8(text: bytes, code: str, what: str) -> str:
    """Return the decoded text. Raises InvalidKey with this `code`, and calls the text `what`."""
    try:
        return text.decode("utf-8")
    except UnicodeDecodeError as error:
        message = f"the {what} is not valid UTF-8 at byte {error.start}"
        raise InvalidKey(code, message, UNDECODABLE) from error


def require_title(title: str) -> None:
    """Raise RequestError `bad_namespace` for an invalid title. Callers reject empty titles."""
    if len(title) > NAMESPACE_TITLE_CHARS_MAX:
        raise RequestError(
            "bad_namespace",
            f"the title has {len(title)} characters; the limit is {NAMESPACE_TITLE_CHARS_MAX}",
            NAMESPACE_TITLE_CHARS_MAX,
        )
    if LOOKS_LIKE_ID.fullmatch(title):
        raise RequestError("bad_namespace", "a title must not look like an id (32 hex digits)")
    if title in {".", ".."}:
        raise RequestError("bad_namespace", 'a title must not be "." or ".."')
