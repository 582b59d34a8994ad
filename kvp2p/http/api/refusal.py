"""Takes the place of the API when an upgrade has replaced the libraries that the API needs.

Decides: each request gets 503 at once, with the advice to restart the node. The operator then sees
this advice in the output of `kvp2p status`, and no request waits for a process that cannot start.
Keeps true: it imports no library that the gateways have not imported.
In and out: the connections of the gateways in; one fixed response out.
"""

import json
import socket
from contextlib import suppress

import trio

from kvp2p.core.errors import RequestError
from kvp2p.schema.error_statuses import ERROR_STATUSES


async def refuse_all(listener: socket.socket, error: RequestError) -> None:
    """Answer each request with an error, until the task is cancelled."""
    meaning = ERROR_STATUSES[error.code]
    # A retry at this node is useless until the operator has acted.
    fields = {"code": error.code, "message": error.message, "retryable": False, "applied": "no"}
    body = json.dumps({"error": fields})
    response = (
        f"HTTP/1.1 {meaning.status} \r\nContent-Type: application/json\r\n"
        f"Cache-Control: no-store\r\nContent-Length: {len(body)}\r\n\r\n{body}"
    ).encode()

    async def refuse(stream: trio.SocketStream) -> None:
        with suppress(trio.BrokenResourceError):
            await stream.receive_some()
            await stream.send_all(response)
            async for _ in stream:  # the gateway closes the connection when it has the response
                pass

    own = trio.socket.from_stdlib_socket(listener.dup())
    await trio.serve_listeners(refuse, [trio.SocketListener(own)])
