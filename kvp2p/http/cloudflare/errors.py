"""The errors of Cloudflare's REST API, and the translation of kvp2p's errors into them.

Decides: the code and the text of each error. The statuses are in `schema/error_statuses.py`.
Keeps true:
* If there are errors, `success` is false. `result` is null, unless a bulk write was applied in
  part.
* The statuses must not change, because clients recognise errors by them. wrangler also needs the
  code 10014 for a namespace title that is taken.
* A write with an unknown outcome gets the status 504, and no other error has this status [I10].
  Exception: after a bug the status is 500, and the text says whether a write may have been applied.
Source: published responses of the live service. For all other errors, the code is GENERIC, or a
guess that is marked.
"""

from typing import Final

from kvp2p.core.errors import KvError, RequestError
from kvp2p.http.cloudflare.parameters import cloudflare_text
from kvp2p.runtime.secret_hiding import hide_secrets
from kvp2p.schema.error_statuses import ERROR_STATUSES
from kvp2p.schema.validation.json_text import ascii_json

AUTHENTICATION: Final = 10000
GENERIC: Final = 10001
NO_ROUTE: Final = 7000
NOT_ROUTED: Final = 7003
BAD_HEADERS: Final = 6003
UNKNOWN_KEY: Final = 9103
NO_CREDENTIALS: Final = 9106
BAD_LOCATION: Final = 9109
THROTTLED: Final = 971
KEY_NOT_FOUND: Final = 10009
BAD_NAMESPACE_ID: Final = 10011
NAMESPACE_NOT_FOUND: Final = 10013
TITLE_EXISTS: Final = 10014
BAD_LIST_LIMIT: Final = 10028
BAD_BULK_GET: Final = 10029

# Cloudflare uses 10022, 10024 and 10030 for limits. Which code means which limit is a guess.
_CODES: Final = {
    "key_not_found": KEY_NOT_FOUND,
    "namespace_not_found": NAMESPACE_NOT_FOUND,
    "value_too_large": 10022,
    "metadata_too_large": 10024,
    "key_too_long": 10030,
    "overloaded": THROTTLED,
    "too_many_writes": THROTTLED,
}
# Cloudflare's texts, which replace kvp2p's own texts for these errors.
_TEXTS: Final = {
    "key_not_found": "key not found",
    "namespace_not_found": "namespace not found",
}


class CloudflareError(KvError):
    """An error in Cloudflare's form: an HTTP status, a code and a text.

    `retry_after_s` has the same meaning as in a RequestError.
    """

    blame = "caller"

    def __init__(self, status: int, code: int, message: str, retry_after_s: int = 0) -> None:
        super().__init__(message)
        self.retry_after_s = retry_after_s
        self.status = status
        self.code = code
        self.message = message

    @property
    def is_repeatable(self) -> bool:
        """If False, the response needs the header `x-should-retry: false`.

        Otherwise SDKs send the write again. If the first attempt was applied, the second could
        replace newer writes of other clients [I10].
        """
        return self.status not in {500, 504}


def failure_body(*errors: CloudflareError, result: object = None) -> bytes:
    """Return the JSON envelope with these errors."""
    shown = [{"code": error.code, "message": hide_secrets(error.message)} for error in errors]
    return ascii_json({"success": False, "errors": shown, "messages": [], "result": result})


def not_routed(target: bytes) -> CloudflareError:
    """Return the error for a URL that names nothing."""
    path = target.partition(b"?")[0].decode("latin-1").removeprefix("/client/v4")
    text = f"Could not route to {path[:1_024]}, perhaps your object identifier is invalid?"
    return CloudflareError(404, NOT_ROUTED, text)


def method_not_allowed(method: str) -> CloudflareError:
    """Return the error for a method that a route lacks."""
    text = f"{method} method not allowed for the api_token authentication scheme"
    return CloudflareError(405, AUTHENTICATION, text)


def with_operation(operation: str, text: str) -> str:
    """Return an error text with the name of the operation, as in `get: 'key not found'`.

    `operation` is "" if the live service names no operation in this error.
    """
    return f"{operation}: '{text}'" if operation else text


def translate_error(error: RequestError, operation: str, address: str = "") -> CloudflareError:
    """Return the CloudflareError for a RequestError. `address` is the client's IP address."""
    status = ERROR_STATUSES[error.code].status
    if error.code == "rate_limited":
        return CloudflareError(
            status,
            THROTTLED,
            "Please wait and consider throttling your request speed",
            error.retry_after_s,
        )
    if error.code == "address_not_allowed":
        return CloudflareError(
            status, BAD_LOCATION, f"Cannot use the access token from location: {address}"
        )
    if error.code == "admin_address_required":
        return CloudflareError(status, BAD_LOCATION, error.message)
    if status in {401, 403} and error.code != "quota_exceeded":
        return CloudflareError(status, AUTHENTICATION, "Authentication error")
    if error.code == "bad_metadata":
        return CloudflareError(status, GENERIC, "Invalid metadata JSON")
    if error.code == "title_taken":
        # The status is 400 and not kvp2p's own 409, because SDKs repeat a request after 409.
        return CloudflareError(
            400, TITLE_EXISTS, "a namespace with this account ID and title already exists"
        )
    text = _TEXTS.get(error.code) or cloudflare_text(error)
    return CloudflareError(status, _CODES.get(error.code, GENERIC), with_operation(operation, text))
