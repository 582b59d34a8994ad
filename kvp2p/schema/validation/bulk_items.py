"""The items of Cloudflare's bulk format: `{"key": "...", "value": "...", "base64": true, ...}`.

The REST API and `kvp2p import` share this module. It raises RequestError if a field is invalid.
It is separate from `parameters.py` so that the command line imports less when it starts.
"""

import base64
import binascii
from collections.abc import Mapping

from kvp2p.core.errors import RequestError
from kvp2p.core.limits import VALUE_BYTES_MAX
from kvp2p.schema.error_statuses import value_too_large


def flag_of(fields: Mapping[str, object], name: str) -> bool:
    """Return a field that is true or false. Return False if it is null or missing.

    Other types are not converted: the string "false" would become True.
    """
    flag = fields.get(name)
    if flag is not None and not isinstance(flag, bool):
        raise RequestError("bad_request", f"{name} must be true or false")
    return flag is True


def value_of(item: Mapping[str, object]) -> bytes:
    """Return the value of an item."""
    text = item.get("value")
    if not isinstance(text, str):
        raise RequestError("bad_request", "value must be a string")
    is_base64 = "base64" in item and flag_of(item, "base64")
    value = _decode_base64(text) if is_base64 else _encode_utf8(text)
    if len(value) > VALUE_BYTES_MAX:
        raise value_too_large(len(value))
    return value


def _decode_base64(text: str) -> bytes:
    """Decode base64, which may contain line breaks, as in the output of the program `base64`.

    Skip only CR and LF, like Go's decoder. Cloudflare's service probably uses this decoder, because
    it returns error texts of Go.
    """
    try:
        return base64.b64decode(text.replace("\r", "").replace("\n", ""), validate=True)
    except (binascii.Error, ValueError) as error:
        raise RequestError("bad_request", "value is not valid base64") from error


def _encode_utf8(text: str) -> bytes:
    """Encode a text as UTF-8.

    JSON can contain half a surrogate pair, which UTF-8 cannot encode. It is replaced by U+FFFD, as
    in JavaScript.
    """
    try:
        return text.encode("utf-8")
    except UnicodeEncodeError:
        return (
            text.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace").encode("utf-8")
        )
