"""A request for each route of a running data port, made from the route tables themselves.

So a test that uses `every_route` covers a new route without a change. If the gateway gets a new
kind of path, this module fails until `_TARGETS` has an example of it.
"""

import json
import re
from collections.abc import AsyncIterator, Iterator, Mapping
from dataclasses import dataclass, field

import httpx
from starlette.routing import Route as StarletteRoute

from kvp2p.http.api.cloudflare_rest.path_matching import CloudflareRoutes
from kvp2p.http.gateway.request.exchange import BINDING, FORWARDED, Route
from tests.http.api.cloudflare_rest.rig import NAMESPACE, Rest

KEY = "k"
_REST = "/client/v4/accounts/{account}/storage/kv/namespaces/{namespace}"
_TARGETS = {
    Route.KEY: "/v1/{namespace}/{key}",
    Route.HISTORY: "/v1/{namespace}/{key}?history",
    Route.VERSION: "/v1/{namespace}/{key}?version={version}",
    Route.NAMESPACE: "/v1/{namespace}",
    Route.DELETED: "/v1/{namespace}?deleted",
    Route.CHANGES: "/v1/{namespace}?changes",
    Route.KEYS: "/v1/{namespace}?key={key}",
    Route.PAST: "/v1/{namespace}?at={version}",
    Route.WATCH: "/v1/{namespace}?watch",
    Route.BATCH: "/v1/{namespace}?batch",
    Route.URL_TOKEN: "/v1/{namespace}?url_token",
    Route.NAMESPACES: "/v1",
    Route.FLAG: "/flags/{namespace}/ofrep/v1/evaluate/flags/{key}",
    Route.ALL_FLAGS: "/flags/{namespace}/ofrep/v1/evaluate/flags",
    Route.FLAG_EVENTS: "/flags/{namespace}/events",
    Route.FLAG_TRIAL: "/flags/{namespace}/try/{key}",
    Route.HEALTH: "/healthz",
    Route.READINESS: "/readyz",
    Route.BINDING_KEY: "/{key}?urlencoded=true",
    Route.BINDING_LIST: "/",
    Route.BINDING_BULK: "/bulk/get",
    Route.REST_VALUE: _REST + "/values/{key}",
    Route.REST_METADATA: _REST + "/metadata/{key}",
    Route.REST_KEYS: _REST + "/keys",
}
_PARAMETER = re.compile(r"\{(\w+)(?::path)?\}")


@dataclass(frozen=True)
class Example:
    """A request. `send` fills in placeholders such as `{key}` in its target and headers."""

    method: str
    target: str
    headers: Mapping[str, str] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"{self.method} {self.target} {dict(self.headers) or ''}".strip()

    @property
    def parameters(self) -> set[str]:
        return set(_PARAMETER.findall(" ".join([self.target, *self.headers.values()])))

    @property
    def body(self) -> bytes:
        """A valid body for reads. Other requests get one that changes nothing but a value."""
        if self.method in {"GET", "HEAD", "OPTIONS"} or "?url_token" in self.target:
            return b""
        if "/try/" in self.target:
            return b'{"flag": true}'
        return json.dumps({"keys": [KEY]}).encode()

    async def send(
        self,
        rest: Rest,
        secret: str | None,
        parameters: Mapping[str, str] | None = None,
        content: AsyncIterator[bytes] | bytes = b"",
    ) -> tuple[httpx.Response, bytes]:
        """Send the request with a token. Return the response and its body, or b"" for a watch."""
        known = {"account": rest.account.hex(), "namespace": NAMESPACE.hex(), "key": KEY}
        known |= {"secret": secret or "none", "name": "", "version": "0" * 40, **(parameters or {})}

        def filled(text: str) -> str:
            return _PARAMETER.sub(lambda found: known.get(found[1], "x"), text)

        request = rest.client.build_request(
            self.method,
            filled(self.target),
            headers={name: filled(value) for name, value in self.headers.items()},
            content=content or self.body,
        )
        del request.headers["Authorization"]
        if secret is not None and "secret" not in self.parameters:
            request.headers["Authorization"] = f"Bearer {secret}"
        response = await rest.client.send(request, stream=True)
        try:
            is_endless = "event-stream" in response.headers.get("content-type", "")
            return response, b"" if is_endless else await response.aread()
        finally:
            await response.aclose()


def every_route(rest: Rest) -> list[Example]:
    """Return a request for each method of each route, in each way in which it takes a token."""
    examples = [*_of_gateway(rest), *_of_api_process(rest)]
    return examples + [
        Example(example.method, example.target, {"X-Auth-Key": "{secret}"})
        for example in examples
        if example.target.startswith("/client/v4/") and "/workers/" not in example.target
    ]


def _of_gateway(rest: Rest) -> Iterator[Example]:
    table = rest.gateway.context.router._handlers
    assert set(Route) - {route for route, _ in table} <= {*FORWARDED, Route.PROXY, Route.NONE}
    for route, method in table:
        target = _TARGETS[route]
        if route in BINDING:
            yield Example(method.decode(), target, {"X-KV-Namespace": "{namespace}"})
            envelope = {"MF-URL": f"https://fake-host{target}", "MF-Binding": "KV"}
            yield Example(method.decode(), "/proxy/{secret}?KV={namespace}", envelope)
        else:
            yield Example(method.decode(), target)


def _of_api_process(rest: Rest) -> Iterator[Example]:
    for route in rest.api.application().routes:
        if isinstance(route, CloudflareRoutes):
            for pattern, methods in route._table.items():
                yield from (Example(method, f"/client/v4/{pattern}") for method in methods)
        else:
            assert isinstance(route, StarletteRoute), "this kind of route has no examples yet"
            yield from (Example(method, route.path) for method in sorted(route.methods or ()))
