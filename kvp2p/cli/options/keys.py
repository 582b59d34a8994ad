"""The arguments and options that name a namespace and its keys, or that describe a write."""

import os
import re
from typing import Annotated, Final
from urllib.parse import unquote_to_bytes

from kvp2p.cli.parameters import Argument, Option
from kvp2p.core.limits import EXPIRES_IN_MAX, TTL_SECONDS_MIN
from kvp2p.tools.failures import usage
from kvp2p.tools.output import escaped

_BAD_ENCODING: Final = re.compile("%(?![0-9A-Fa-f]{2})")
Namespace = Annotated[str, Argument(help="Title or id of the namespace.")]
KEY_HELP: Final = "Key: 1 to 512 bytes of UTF-8, not encoded."
Key = Annotated[str, Argument(help=KEY_HELP)]
Encoded = Annotated[bool, Option("--encoded", help="KEY is percent-encoded, as in a URL: a%20b.")]
Prefix = Annotated[str, Option(help="Only keys with this prefix.")]
ExpiresIn = Annotated[
    int | None,
    Option(help="Seconds until the key expires.", min=TTL_SECONDS_MIN, max=EXPIRES_IN_MAX),
]
IfVersion = Annotated[
    str | None, Option(help="Write only if the key has this version.", metavar="VERSION")
]


def key_of(key: str, *, encoded: bool) -> str:
    """Return the key in the argument KEY. Raises Failure if it is invalid."""
    if encoded and _BAD_ENCODING.search(key):
        usage(f"invalid encoding in {escaped(key)!r}: each % needs two hex digits; write % as %25")
    try:
        return (unquote_to_bytes(os.fsencode(key)) if encoded else os.fsencode(key)).decode()
    except UnicodeDecodeError:
        usage(f"the key {escaped(key)!r} is not valid UTF-8")
