"""One request to Cloudflare's REST API: its path and query, its credentials, and its body.

Decides: the size of a page, and how slowly a client may send.
"""

import math
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Final

import trio
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.types import Receive

from kvp2p.core.data.operations import Ending, Operation, Outcome
from kvp2p.core.data.system_rows import ALL_KEYS, Permission, StoredNamespace, Token
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import NamespaceId
from kvp2p.core.limits import API_BODY_BYTES_MAX, HTTP_BODY_TIMEOUT_SECONDS
from kvp2p.http.api.cloudflare_rest.envelope import result_response, translate_outcome
from kvp2p.http.api.guard import submit_write
from kvp2p.http.api.json_responses import parse_object
from kvp2p.http.cloudflare import errors as cloudflare_errors
from kvp2p.http.cloudflare.credentials import namespace_of, require_account, token_of
from kvp2p.http.cloudflare.errors import CloudflareError
from kvp2p.http.cloudflare.parameters import read_query, whole_number
from kvp2p.http.consistency import require_local
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.runtime.tokens.fair_shares import Holder, Shares
from kvp2p.runtime.tokens.token_check import TokenChecker
from kvp2p.store.reads.replica import Replica, View

_PAGE_DEFAULT: Final = 20
_PAGE_MAX: Final = 1_000  # wrangler requests pages of this size
# The time limit for a body is HTTP_BODY_TIMEOUT_SECONDS, plus one second for each
# BODY_BYTES_PER_SECOND_MIN bytes received. This minimum rate is a guess.
BODY_BYTES_PER_SECOND_MIN: Final = 64 * 1024


class Call:
    """A request. `path_parameters` maps names to parts of its path, not yet percent-decoded."""

    def __init__(self, request: Request, path_parameters: Mapping[str, bytes]) -> None:
        self.request = request
        self.path_parameters = path_parameters
        self.query = read_query(request.scope["query_string"])
        self.body = Body(request.receive)

    def require_local(self) -> None:
        """Raise RequestError if the client asks for a linearizable read, which this API lacks."""
        require_local(self.request.headers.get("kv-consistency", "local").encode("latin-1"))

    def page_response[T](
        self, items: Sequence[T], as_json: Callable[[T], object] = lambda item: item
    ) -> Response:
        """Return the page of `items` that the query requests. Raises RequestError `bad_query`.

        A request for page 9 of 3 gets an empty page, and no error. Some clients read pages until
        they get an empty page, others use `total_count`.
        """
        page = whole_number(self.query, b"page", 1)
        per_page = whole_number(self.query, b"per_page", _PAGE_DEFAULT)
        if page is None or page < 1:
            raise RequestError("bad_query", "page must be a number of at least 1")
        if per_page is None or per_page < 1:
            raise RequestError("bad_query", "per_page must be a number of at least 1")
        direction = self.query.get(b"direction", b"asc")
        if direction not in {b"asc", b"desc"}:
            raise RequestError("bad_query", "direction must be asc or desc")
        items = items[::-1] if direction == b"desc" else items
        per_page = min(per_page, _PAGE_MAX)
        shown = items[(page - 1) * per_page : page * per_page]
        info = {
            "page": page,
            "per_page": per_page,
            "count": len(shown),
            "total_count": len(items),
            "total_pages": -(-len(items) // per_page),
        }
        return result_response(list(map(as_json, shown)), info)

    def not_routed(self) -> CloudflareError:
        """Return the error for a path that names nothing."""
        return cloudflare_errors.not_routed(self.request.scope["raw_path"])

    async def read_object(self) -> dict[str, object]:
        """Read the body, which must be a small JSON object."""
        return parse_object(bytes(await self.body.read(API_BODY_BYTES_MAX, lambda _: None)))

    async def write(
        self,
        node: NodeClient,
        operations: Sequence[Operation],
        operation: str = "",
    ) -> Outcome:
        """Send a write, without retries [I10]. Raises CloudflareError unless it was acknowledged.

        The text of the error begins with `operation`, for example `create namespace`.
        """
        outcome = await submit_write(self.request, node, operations)
        if outcome.ending is not Ending.ACKED:
            raise translate_outcome(outcome, operation)
        return outcome


class Authorizer:
    """Finds the token and the namespace of a call, and checks what the token permits.

    A token stops working as soon as this node has received its revocation.
    The methods raise CloudflareError, or the RequestError that `TokenChecker` raised.
    """

    def __init__(self, replica: Replica, node: NodeClient) -> None:
        self.replica = replica
        self._token_checker = TokenChecker(lambda: node.readiness.reason)

    def token(self, view: View, call: Call) -> Token:
        """Return the token of a call."""
        self._token_checker.refresh(view)
        return token_of(self._token_checker, view, dict(call.request.headers.raw))

    def account(self, view: View, call: Call, permission: Permission | None = None) -> Token:
        """Return the token of a call. Raises an error unless it belongs to the account in the path.

        If `permission` is given, the token must also have this permission on the whole account.
        """
        token = self.token(view, call)
        path = call.request.scope["raw_path"]
        require_account(token, call.path_parameters["account"], path, permission)
        return token

    def namespace(
        self, view: View, call: Call, permission: Permission, keys: Iterable[bytes] = ALL_KEYS
    ) -> StoredNamespace:
        """Return the namespace in the path. The token must have `permission` on it."""
        token = self.account(view, call)
        raw_id = call.path_parameters["namespace"]
        return namespace_of(self._token_checker, view, token, raw_id, permission, keys)

    def writable(self, call: Call, keys: Iterable[bytes]) -> NamespaceId:
        """Return the namespace in the path. The token must permit writing these keys."""
        with self.replica.view() as view:
            return self.namespace(view, call, Permission.WRITE, keys).namespace

    def namespaces(self, view: View, token: Token) -> list[StoredNamespace]:
        """Return the namespaces that a token sees, ordered by id."""
        return self._token_checker.namespaces(view, token)


class BulkBodyMemory:
    """Limits the memory that the bodies of all bulk requests take together [I9].

    Each token has a share of it.
    """

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self._shares = Shares()

    @contextmanager
    def reserving(self, holder: Holder | None = None) -> Iterator[Callable[[int], None]]:
        """Yield a function that reserves a number of bytes until the block ends."""
        own = 0

        def reserve(count: int) -> None:
            nonlocal own
            if not self._shares.allows(holder, self._bytes_max, count):
                raise RequestError(
                    "overloaded",
                    "the node has too many bulk requests, in all or of this token; "
                    "nothing was written; retry later",
                )
            self._shares.add(holder, count)
            own += count

        try:
            yield reserve
        finally:
            self._shares.release(holder, own)


class Body:
    """The body of one request, read part by part.

    Raises RequestError `value_too_large`, `request_timeout` or `overloaded`.
    """

    def __init__(self, receive: Receive) -> None:
        self._receive = receive
        self.is_whole = False

    async def next_part(self, deadline: float = math.inf) -> bytes:
        """Return the next part of the body, or b"" at its end. Raises ClientDisconnect if the
        client disconnects.

        Raises RequestError if no part arrives within HTTP_BODY_TIMEOUT_SECONDS, or before
        `deadline`, a time of trio's clock.
        """
        while not self.is_whole:
            try:
                with trio.fail_at(min(deadline, trio.current_time() + HTTP_BODY_TIMEOUT_SECONDS)):
                    message = await self._receive()
            except trio.TooSlowError as error:
                raise RequestError(
                    "request_timeout", "the body arrived too slowly; nothing was written"
                ) from error
            if message["type"] == "http.disconnect":
                raise ClientDisconnect
            self.is_whole = not message.get("more_body", False)
            part: bytes = message.get("body", b"")
            if part:
                return part
        return b""

    async def read(self, bytes_max: int, reserve: Callable[[int], None]) -> bytearray:
        """Return the whole body. `reserve` is called with the size of each part, and may reject it.

        Raises RequestError if the body arrives too slowly. Otherwise a few slow clients could
        occupy all the memory for bodies.
        """
        body = bytearray()
        began_at = trio.current_time()
        while part := await self.next_part(_deadline(began_at, len(body))):
            if len(body) + len(part) > bytes_max:
                raise RequestError(
                    "value_too_large", f"The body has more than {bytes_max} bytes.", bytes_max
                )
            reserve(len(part))
            body += part
        return body

    @asynccontextmanager
    async def watching_client(self, on_disconnect: Callable[[], None]) -> AsyncIterator[None]:
        """Call `on_disconnect` if the client disconnects while the block runs.

        Use this only after the whole body has been read. The block must not raise, because the
        nursery would wrap its exception in an ExceptionGroup.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._wait_for_disconnect, on_disconnect)
            yield
            nursery.cancel_scope.cancel()

    async def _wait_for_disconnect(self, on_disconnect: Callable[[], None]) -> None:
        while (await self._receive())["type"] != "http.disconnect":
            pass
        on_disconnect()


def _deadline(began_at: float, received_bytes: int) -> float:
    """Return the time of trio's clock by which the next part must have arrived."""
    return began_at + HTTP_BODY_TIMEOUT_SECONDS + received_bytes / BODY_BYTES_PER_SECOND_MIN
