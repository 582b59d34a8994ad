"""Runs nginx and haproxy with the configurations of kvp2p/docs/guides/run/proxies.md.

Keeps true: only addresses, files and the user differ from the text of the document.
"""

import os
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from kvp2p.testing.ports import choose_ports
from scripts.programs.certificates import write_certificate
from tests.documents.pages import ROOT, code_blocks
from tests.programs import is_listening, running_program

DOCUMENT: Final = ROOT / "kvp2p/docs/guides/run/proxies.md"
_SEARCHED: Final = f"{os.environ['PATH']}:/usr/sbin"
PROGRAMS: Final = {name: shutil.which(name, path=_SEARCHED) for name in ("nginx", "haproxy")}
# What the package's nginx.conf has around the file. This one compresses every response.
_NGINX_MAIN: Final = """
daemon off;
master_process off;
pid nginx.pid;
error_log stderr;
events {}
http {
    access_log access.log;
    client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp;
    uwsgi_temp_path temp; scgi_temp_path temp;
    gzip on; gzip_types *;
    include kvp2p.conf;
}
"""


@contextmanager
def running_proxy(name: str, folder: Path, ports: Sequence[int], ca_file: str) -> Iterator[str]:
    """Run a proxy for the nodes at two ports, and yield its URL. Clients trust `proxy.crt`."""
    (port,) = choose_ports(1)
    write_certificate(folder / "proxy.pem")
    (text,) = code_blocks(DOCUMENT, name, name)
    for documented, here in {
        "10.0.0.1:8787": f"127.0.0.1:{ports[0]}",
        "10.0.0.2:8787": f"127.0.0.1:{ports[1]}",
        "10.0.0.1-8787": f"127.0.0.1-{ports[0]}",
        # nginx refuses two groups of one name.
        "10.0.0.2-8787": f"127.0.0.1-{ports[1] if ports[1] != ports[0] else 'again'}",
        "listen 443": f"listen 127.0.0.1:{port}",
        "bind :443": f"bind 127.0.0.1:{port}",
        "/etc/kvp2p/ca.pem": ca_file,
        "/etc/kvp2p/proxy.pem": str(folder / "proxy.pem"),
        "user haproxy": "" if os.geteuid() else "user haproxy",  # only root can change its user
        "group haproxy": "" if os.geteuid() else "group haproxy",
    }.items():
        text = text.replace(documented, here)
    (folder / "kvp2p.conf").write_text(text)
    (folder / "nginx.conf").write_text(_NGINX_MAIN)
    arguments = {
        "nginx": ("-e", "stderr", "-p", str(folder), "-c", "nginx.conf"),
        "haproxy": ("-db", "-f", "kvp2p.conf"),
    }
    command = (PROGRAMS[name] or name, *arguments[name])
    with running_program(command, is_ready=partial(is_listening, port), cwd=folder):
        yield f"https://127.0.0.1:{port}/kv"
