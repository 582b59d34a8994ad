"""Counts the modules that `kvp2p get` imports, from its start until it has printed a value."""

import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Final

_PROGRAM: Final = """
import atexit, sys
before = set(sys.modules)
atexit.register(lambda: print(*sys.modules.keys() - before, file=sys.stderr))
from kvp2p.cli.main import main
main()
"""


class _OneValue(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\nKV-Version: 01\r\n\r\ndark")


def imports_of_get() -> list[str]:
    """Run the command, and return the names of the modules that it has imported."""
    with HTTPServer(("127.0.0.1", 0), _OneValue) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        command = [sys.executable, "-X", "utf8", "-c", _PROGRAM, "get", "settings", "theme"]
        done = subprocess.run(
            command, env={"KVP2P_URL": url}, capture_output=True, text=True, timeout=60, check=True
        )
    assert done.stdout == "dark"
    return done.stderr.split()


def count_imports() -> dict[str, float]:
    """Return the numbers of imported modules."""
    names = imports_of_get()
    own = [name for name in names if name.startswith("kvp2p")]
    return {"kvp2p get, all modules": len(names), "kvp2p get, modules of kvp2p": len(own)}
