"""The types of the rows in the tables of bad input, and functions that build their requests. A row
here is a line of such a table, not a stored entry.

A request may contain variables such as `$admin` or `$cursor`, which `Cluster.spell` replaces. Tests
send the rows, and the documentation shows them.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

# The size limit for values. It is not imported from kvp2p, so that tests fail if the constant there
# is wrong.
VALUE_BYTES_MAX = 26_214_400


@dataclass(frozen=True, slots=True)
class Large:
    """A message with a long body: `head`, then `filler` times the byte `x`, then `tail`.

    With `chunk`, the body consists of HTTP chunks of this size.
    """

    head: bytes
    filler: int
    chunk: int = 0
    tail: bytes = b""


Message = bytes | Large


@dataclass(frozen=True, slots=True, kw_only=True)
class HttpRow:
    """Requests that all get the same refusal.

    what      description for the documentation
    limit     the limit in the error document
    says      a part of the error message
    headers   some headers of the response
    closes    whether the node closes the connection and ignores later requests on it
    before    number of successful responses to earlier requests in the same message
    """

    what: str
    sends: tuple[Message, ...]
    status: int
    code: str
    limit: int | None = None
    says: str = ""
    headers: Mapping[str, str] = field(default_factory=dict)
    closes: bool = False
    before: int = 0

    @property
    def shown(self) -> str:
        """The response, for the documentation."""
        return f"{self.status} `{self.code}`"


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredRow:
    """Writes that look invalid but are stored unchanged.

    `reads` holds (key, value, headers) that another node returns afterwards. The key is escaped as
    in the URL. The number 3 as a value means `xxx`.
    """

    what: str
    sends: tuple[Message, ...]
    reads: tuple[tuple[str, bytes | int, Mapping[str, str]], ...]
    closes: bool = False
    note: str = ""

    @property
    def shown(self) -> str:
        """The response, for the documentation."""
        return f"200, {self.note or 'stored unchanged'}"


@dataclass(frozen=True, slots=True, kw_only=True)
class PlayRow:
    """Input that needs more than one request.

    play      name of the function that sends it
    ends      how the connection ends, as that function returns it
    is_told   whether `ends` is the text that the node sends
    log       event and reason at the start of a line that n1 logs. With the prefix `n2: `, n2 logs
              the line. "" if no node logs anything
    note      text for the documentation

    An ellipsis in `ends` and `log` matches any text.
    """

    what: str
    play: str
    ends: str
    is_told: bool = True
    log: str = ""
    note: str = ""


def request(
    method: str,
    target: str | bytes,
    body: bytes | None = None,
    *,
    token: str | None = "$admin",
    headers: tuple[tuple[str, str | bytes], ...] = (),
) -> bytes:
    """Return a request. The target is not escaped."""
    raw_target = target.encode("utf-8") if isinstance(target, str) else target
    lines = [method.encode() + b" " + raw_target + b" HTTP/1.1", b"Host: kv"]
    if token is not None:
        lines.append(b"Authorization: Bearer " + token.encode())
    lines += [
        name.encode() + b": " + (value if isinstance(value, bytes) else value.encode())
        for name, value in headers
    ]
    if body is not None:
        lines.append(b"Content-Length: %d" % len(body))
    return b"\r\n".join(lines) + b"\r\n\r\n" + (body or b"")


def put(key: str, *headers: tuple[str, str | bytes], body: bytes = b"v") -> bytes:
    """Return a PUT request for a key of the namespace `words`."""
    return request("PUT", f"/v1/words/{key}", body, headers=headers)


def raw(*lines: bytes, body: bytes = b"") -> bytes:
    """Return a request that consists of these lines."""
    return b"\r\n".join(lines) + b"\r\n\r\n" + body


HOST = b"Host: kv"
AUTHORIZATION = b"Authorization: Bearer $admin"
PUT_LINES = (b"PUT /v1/words/bad HTTP/1.1", HOST, AUTHORIZATION)
GET_LINES = (b"GET /v1/words/good HTTP/1.1", HOST, AUTHORIZATION)


def large(
    length: int, *, chunk: int = 0, expects: bool = False, sent: int | None = None, key: str = "bad"
) -> Large:
    """Return a PUT request with a body of `length` bytes. With `sent`, the body ends early, after
    this number of bytes.
    """
    framing = b"Transfer-Encoding: chunked" if chunk else b"Content-Length: %d" % length
    lines = [f"PUT /v1/words/{key} HTTP/1.1".encode(), HOST, AUTHORIZATION, framing]
    if expects:
        lines.append(b"Expect: 100-continue")
    return Large(
        raw(*lines), length if sent is None else sent, chunk, b"0\r\n\r\n" if chunk else b""
    )
