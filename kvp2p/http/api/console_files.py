"""Serves the files of the console, the client for browsers, and the OpenAPI document.

Decides: the content security policy.
Keeps true: only files of a fixed list are served, so no path of a request reaches the file system.
They contain no secret and need no token. The page may load only these files, and may connect only
to its own origin.
In and out: requests in; the files in `console/`, and `client/js/kvp2p.js`, out.
"""

import hashlib
from pathlib import Path
from typing import Final

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from kvp2p.core.errors import RequestError
from kvp2p.net.addresses import CONSOLE_PATH
from kvp2p.runtime.running_release import browser_client, console_files

_TYPES: Final = {
    ".html": "text/html",
    ".css": "text/css",
    ".js": "text/javascript",
    ".svg": "image/svg+xml",
}
_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; "
    # Values appear as images through data URLs. There, an SVG cannot run or load anything.
    "img-src 'self' data:; connect-src 'self'; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    # The browser rejects `innerHTML` and all other ways to turn a text into markup or code.
    "require-trusted-types-for 'script'; trusted-types 'none'"
)


async def redirect(_request: Request) -> Response:  # async is required by Endpoints
    """Send a browser to the console. The URL is relative, because a proxy may add a path."""
    return RedirectResponse(CONSOLE_PATH.removeprefix("/"), 302, {"Cache-Control": "no-cache"})


async def console(request: Request) -> Response:  # async is required by Endpoints
    """Return a file of the console."""
    name = request.path_params["name"] or "index.html"
    content = console_files().get(name)
    if content is None:
        raise RequestError("route_not_found", f"the console has no file {name[:80]!r}")
    headers = {
        "Content-Security-Policy": _POLICY,
        "Cross-Origin-Opener-Policy": "same-origin",
        "Referrer-Policy": "no-referrer",
    }
    return _file_response(request, content, _TYPES[Path(name).suffix], headers)


async def client(request: Request) -> Response:  # async is required by Endpoints
    """Return the client for browsers. Pages of all origins may import it."""
    headers = {"Access-Control-Allow-Origin": "*"}
    return _file_response(request, browser_client(), _TYPES[".js"], headers)


async def openapi(request: Request) -> Response:  # async is required by Endpoints
    """Return the OpenAPI document. Pages of all origins may read it."""
    from kvp2p.http.api.openapi import openapi_json  # most nodes never need it

    headers = {"Access-Control-Allow-Origin": "*"}
    return _file_response(request, openapi_json(), "application/json", headers)


def _file_response(
    request: Request, content: bytes, media_type: str, headers: dict[str, str]
) -> Response:
    """Return a file. Browsers may keep it, but must ask each time whether it has changed."""
    tag = f'"{hashlib.sha256(content).hexdigest()[:32]}"'
    headers |= {"ETag": tag, "Cache-Control": "no-cache", "X-Content-Type-Options": "nosniff"}
    if request.headers.get("if-none-match") == tag:
        return Response(status_code=304, headers=headers)
    return Response(content, headers=headers, media_type=media_type)
