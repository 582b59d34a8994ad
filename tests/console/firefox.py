"""Drives the Firefox of this machine through geckodriver.

Playwright needs its own build of Firefox, or commands that Firefox ESR 153 lacks.
Source: W3C, *WebDriver*, level 2.
"""

import base64
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import httpx

from kvp2p.testing.ports import choose_ports
from scripts.programs.third_party.installing import GECKODRIVER, installed
from tests.waiting import WAIT_S, wait_until

TAB, ENTER, ESCAPE, RIGHT = "\ue004", "\ue007", "\ue00c", "\ue014"
CONTROL_ENTER = "\ue009\ue007"
_ELEMENT = "element-6066-11e4-a52e-4f735466cecf"
# Only an open dialog counts, because a person cannot reach what is behind it.
_SCOPE = "const scope = document.querySelector('dialog[open]') ?? document.body;"
_FIND = f"""{_SCOPE}
    const nameOf = (node) => node.ariaLabel ?? (node.labels?.[0] ?? node).textContent;
    const controls = [...scope.querySelectorAll('a, button, input, select, textarea')];
    return controls.find((node) => nameOf(node).startsWith(arguments[0]) && !node.disabled);
"""
_COLLECT_FAULTS = """
    window.faults = [];
    addEventListener('error', (event) => faults.push(event.message));
    addEventListener('unhandledrejection', (event) => faults.push(String(event.reason)));
    addEventListener('securitypolicyviolation', (event) => faults.push(event.violatedDirective));
"""


class Firefox:
    """One tab. A control is named by the start of its label or its text."""

    def __init__(self, http: httpx.Client, session: str) -> None:
        self._http = http
        self._session = session

    def _send(self, path: str, method: str = "POST", **body: object) -> Any:
        url = f"/session/{self._session}/{path}"
        response = self._http.request(method, url, json=body if method == "POST" else None)
        assert response.is_success, response.text
        return response.json()["value"]

    def open(self, url: str) -> None:
        """Load a page. From then on, its variable `faults` collects the errors of scripts."""
        self._send("url", url=url)
        self.run(_COLLECT_FAULTS)

    def run(self, script: str, *arguments: object) -> Any:
        return self._send("execute/sync", script=script, args=arguments)

    def _control(self, name: str) -> str:
        return f"element/{wait_until(lambda: self.run(_FIND, name))[_ELEMENT]}"

    def click(self, name: str) -> None:
        self._send(f"{self._control(name)}/click")

    def type(self, name: str, keys: str) -> None:
        """Focus a control, and press keys."""
        self._send(f"{self._control(name)}/value", text=keys)

    def fill(self, name: str, text: str) -> None:
        self._send(f"{self._control(name)}/clear")
        self.type(name, text)

    def press(self, keys: str) -> None:
        """Press keys wherever the focus is."""
        focused = self._send("element/active", "GET")[_ELEMENT]
        self._send(f"element/{focused}/value", text=keys)

    def wait_for(self, text: str) -> None:
        """Wait until the page shows a text. White space counts as one space."""
        wait_until(lambda: text in " ".join(self.run(f"{_SCOPE} return scope.innerText").split()))

    def save_screenshot(self, path: Path) -> None:
        path.write_bytes(base64.b64decode(self._send("screenshot", "GET")))


@contextmanager
def running_firefox() -> Iterator[Firefox]:
    """Run Firefox without a window."""
    program = shutil.which("firefox-esr") or shutil.which("firefox")
    assert program, "Firefox is not on the PATH. On Debian: apt-get install firefox-esr"
    port, socket_port = choose_ports(2)
    driver = installed(GECKODRIVER) / "environment/bin/geckodriver"
    options = {"binary": program, "args": ["-headless", "-width=1400", "-height=960"]}
    wanted = {"moz:firefoxOptions": options, "proxy": {"proxyType": "direct"}}
    with (
        subprocess.Popen([driver, f"--port={port}", f"--websocket-port={socket_port}"]) as process,
        httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=WAIT_S, trust_env=False) as http,
    ):
        try:
            wait_until(lambda: _is_listening(http))
            started = http.post("/session", json={"capabilities": {"alwaysMatch": wanted}})
            assert started.is_success, started.text
            session = started.json()["value"]["sessionId"]
            try:
                yield Firefox(http, session)
            finally:
                http.delete(f"/session/{session}")  # ends Firefox
        finally:
            process.terminate()


def _is_listening(http: httpx.Client) -> bool:
    with suppress(httpx.ConnectError):
        return http.get("/status").is_success
    return False
