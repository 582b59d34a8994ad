"""One request to Cloudflare's REST API.

Decides: which key a path contains. The key is percent-decoded once.
Keeps true: everything after `/values/` belongs to the key, even slashes, because some SDKs do not
escape them.
In and out: Starlette's request and the raw path parameters in, keys and numbers out. Raises
RequestError for an invalid key.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Final
from urllib.parse import unquote_to_bytes

from starlette.requests import Request

from kvp2p.api.cloudflare.body_reader import Body
from kvp2p.api.cloudflare.error_codes import translate_outcome
from kvp2p.api.json_responses import parse_object
from kvp2p.api.request_guard import submit_write
from kvp2p.core.data.operations import Ending, Operation, Outcome, Tokens
from kvp2p.errors import RequestError
from kvp2p.http.cloudflare_rules import read_query, require_key
from kvp2p.http.path_decoding import BAD_ESCAPE
from kvp2p.limits import API_BODY_BYTES_MAX
from kvp2p.runtime.node_client import NodeClient

_WHOLE_NUMBER: Final = re.compile(rb"(-?[0-9]{1,16})(\.0*)?")


class Call:
    """A request. `path_parameters` maps names to parts of its path, not yet percent-decoded."""

    def __init__(self, request: Request, path_parameters: Mapping[str, bytes]) -> None:
        self.request = request
        self.path_parameters = path_parameters
        self.query = read_query(request.scope["query_string"])
        self.body = Body(request.receive)

    def require_local(self) -> None:
        """Raise RequestError if the client asks for a linearizable read, which this API lacks."""
        if self.request.headers.get("kv-consistency", "local") != "local":
            raise RequestError(
                "bad_request", "KV-Consistency must be local here; use /v1 on the data port"
            )

    def key(self) -> bytes:
        """Return the key in the path, percent-decoded."""
        raw = self.path_parameters["key"]
        if BAD_ESCAPE.search(raw):
            raise RequestError("bad_key", "Could not URL-decode key name")
        key = unquote_to_bytes(raw)
        require_key(key)
        return key

    def number(self, name: bytes, default: int) -> int | None:
        """Return the query parameter `name` as a whole number, or None if it is invalid.

        Return `default` if the parameter is missing. `10.0` is valid, because SDKs send it for 10.
        """
        raw = self.query.get(name)
        if raw is None:
            return default
        found = _WHOLE_NUMBER.fullmatch(raw)
        return None if found is None else int(found[1])

    async def read_object(self) -> dict[str, object]:
        """Read the body, which must be a small JSON object."""
        return parse_object(bytes(await self.body.read(API_BODY_BYTES_MAX, lambda _: None)))

    async def write(
        self,
        node: NodeClient,
        operations: Sequence[Operation],
        operation: str = "",
        other_tokens: Tokens = (),
    ) -> Outcome:
        """Send a write once [I10]. Raises CloudflareError unless it was acknowledged.

        The text of the error begins with `operation`, for example `create namespace`.
        """
        outcome = await submit_write(self.request, node, operations, *other_tokens)
        if outcome.ending is not Ending.ACKED:
            raise translate_outcome(outcome, operation)
        return outcome
