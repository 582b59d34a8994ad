"""Serves the files of the console, and the client for browsers.

Decides: the content security policy, and at which port the page finds the data port.
Keeps true: only files of a fixed list are served, so no path of a request reaches the file system.
They contain no secret and need no token. The page may load only these files, and may connect only
to this port and to the data port of the same host.
In and out: requests in; the files in `console/`, and `client/js/kvp2p.js`, out.
"""

from __future__ import annotations

import hashlib
import re
from functools import cache
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from kvp2p.core.errors import RequestError
from kvp2p.net.addresses import CONSOLE_PATH
from kvp2p.server.config import NodeConfig

_FOLDER: Final = Path(__file__).parent / "console"
_CLIENT: Final = Path(__file__).parents[2] / "client" / "js" / "kvp2p.js"
_TYPES: Final = {
    ".html": "text/html",
    ".css": "text/css",
    ".js": "text/javascript",
    ".svg": "image/svg+xml",
}
_DATA_PORT_MARK: Final = b"DATA_PORT"  # in index.html
_HOST_HEADER: Final = re.compile(r"(.*?)(?::([0-9]{1,5}))?", re.DOTALL)
# A policy can name only such hosts. It has no syntax for IPv6 addresses.
_POLICY_HOST: Final = re.compile(r"[a-z0-9-]+(\.[a-z0-9-]+)*")
_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; "
    # Values are shown as images through data URLs. There, an SVG cannot run or load anything.
    "img-src 'self' data:; connect-src 'self' {data_port}; "
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    # The browser rejects `innerHTML` and all other ways to turn a text into markup or code.
    "require-trusted-types-for 'script'; trusted-types 'none'"
)


class ConsoleFiles:
    """The routes /, /console/ and /kvp2p.js."""

    def __init__(self, config: NodeConfig) -> None:
        self._config = config

    async def redirect(self, _request: Request) -> Response:  # async is required by Endpoints
        """Send a browser to the console."""
        return RedirectResponse(CONSOLE_PATH, 302)

    async def console(self, request: Request) -> Response:  # async is required by Endpoints
        name = request.path_params["name"] or "index.html"
        content = _console_files().get(name)
        if content is None:
            raise RequestError("route_not_found", f"the console has no file {name[:80]!r}")
        host, data_port = data_port_for(request.headers.get("host", ""), self._config)
        if name == "index.html":
            content = content.replace(_DATA_PORT_MARK, b"%d" % data_port)
        allowed = f"{host if _POLICY_HOST.fullmatch(host) else '*'}:{data_port}"
        headers = {
            "Content-Security-Policy": _POLICY.format(data_port=allowed),
            "Cross-Origin-Opener-Policy": "same-origin",
            "Referrer-Policy": "no-referrer",
        }
        return _file_response(request, content, _TYPES[Path(name).suffix], headers)

    async def client(self, request: Request) -> Response:  # async is required by Endpoints
        """Return the client for browsers. Pages of all origins may import it."""
        headers = {"Access-Control-Allow-Origin": "*"}
        return _file_response(request, _client_file(), _TYPES[".js"], headers)


def data_port_for(host_header: str, config: NodeConfig) -> tuple[str, int]:
    """Return the host by which a browser has reached the API port, and the data port at this host.

    A browser that has come through NAT needs the advertised data port. One on the node's machine or
    in its network needs the real one.
    """
    found = _HOST_HEADER.fullmatch(host_header.lower())
    assert found is not None, "the pattern matches every text"
    host, port = found[1], int(found[2] or 0)
    is_advertised_host = host.strip("[]") == urlsplit(config.api_url).hostname
    is_direct = port == config.api_port and not (
        is_advertised_host and config.advertise_api_port in {None, port}
    )
    return host, config.data_port if is_direct else config.advertise_data_port or config.data_port


@cache
def _console_files() -> dict[str, bytes]:
    """Read all files at once, so that an upgrade cannot mix old and new ones."""
    return {
        path.relative_to(_FOLDER).as_posix(): path.read_bytes()
        for path in _FOLDER.rglob("*")
        if path.suffix in _TYPES
    }


@cache
def _client_file() -> bytes:
    return _CLIENT.read_bytes()


def _file_response(
    request: Request, content: bytes, media_type: str, headers: dict[str, str]
) -> Response:
    """Return a file. Browsers may keep it, but must ask each time whether it has changed."""
    tag = f'"{hashlib.sha256(content).hexdigest()[:32]}"'
    headers |= {"ETag": tag, "Cache-Control": "no-cache", "X-Content-Type-Options": "nosniff"}
    if request.headers.get("if-none-match") == tag:
        return Response(status_code=304, headers=headers)
    return Response(content, headers=headers, media_type=media_type)
