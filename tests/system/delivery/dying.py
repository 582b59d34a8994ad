"""Runs `kvp2p`, and sends it a signal just before one of its steps.

    python dying.py SIGNAL:KIND:NUMBER ARGUMENTS...

The kind `file` counts changes of names and starts of programs, `write` the requests that may write,
and `upload` the PUTs of keys that are not reserved.
"""

import itertools
import os
import signal
import sys
from typing import Any

from kvp2p.cli.main import main

FILE_EVENTS = ("link", "symlink", "rename", "remove", "mkdir", "rmdir", "chmod", "Popen")


def is_step(kind: str, event: str, arguments: tuple[Any, ...]) -> bool:
    if kind == "file":
        return event.partition(".")[2] in FILE_EVENTS
    if event != "http.client.send":
        return False
    head = bytes(arguments[1][:80])
    if kind == "upload":
        return head.startswith(b"PUT /") and b".kvp2p" not in head
    return head.startswith((b"PUT /", b"POST /", b"DELETE /"))


if __name__ == "__main__":
    name, wanted_kind, number = sys.argv.pop(1).split(":")
    steps = itertools.count(1)

    def count_step(event: str, arguments: tuple[Any, ...]) -> None:
        if is_step(wanted_kind, event, arguments) and next(steps) == int(number):
            os.write(2, f"{name} now\n".encode())
            signal.raise_signal(signal.Signals[f"SIG{name}"])

    sys.addaudithook(count_step)
    main()
