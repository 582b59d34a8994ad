"""A response of the HTTP API, as its receiver sees it, and the progress of a long transfer."""

from collections.abc import Callable
from functools import cached_property

Headers = tuple[tuple[bytes, bytes], ...]
# Gets the bytes that are done, and the bytes of the whole value.
OnProgress = Callable[[int, int], object]


class Response:
    """One response. The dict of headers is built when it is first used."""

    def __init__(self, status: int, raw_headers: list[tuple[bytes, bytes]], body: bytes) -> None:
        self.status = status
        self.raw_headers = raw_headers
        self.body = body

    @cached_property
    def headers(self) -> dict[bytes, bytes]:
        """Header values by lower-case name. Repeated headers are joined with a comma."""
        headers: dict[bytes, bytes] = {}
        for raw_name, value in self.raw_headers:
            name = raw_name.lower()
            headers[name] = headers[name] + b", " + value if name in headers else value
        return headers

    @property
    def lag_s(self) -> int:
        """For how many seconds the node may have missed writes. Nodes report 10 or more."""
        lag = self.headers.get(b"kv-lag", b"")
        return int(lag) if lag.isdigit() else 0

    def __repr__(self) -> str:
        return f"Response(status={self.status}, body_bytes={len(self.body)})"
