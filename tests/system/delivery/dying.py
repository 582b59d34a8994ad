"""Runs `kvp2p`, and sends it a signal just before one of its steps.

    python dying.py SIGNAL:KIND:NUMBER ARGUMENTS...

The kind `file` counts changes of names and starts of programs, `write` the requests that may write,
and `upload` the PUTs of keys that are not reserved. LOSE:answer:NUMBER sends no signal, but drops
the answer to a write.
"""

import itertools
import os
import signal
import sys
from typing import Any
from unittest.mock import patch

from kvp2p.cli.main import main
from kvp2p.client.steps import SendRequest, Unanswered
from kvp2p.client.transport.blocking import BlockingTransport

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

    def send(transport: BlockingTransport, request: SendRequest) -> object:
        result = real_send(transport, request)
        if request.is_write and next(steps) == int(number):
            os.write(2, b"LOSE now\n")
            return Unanswered("the answer was lost"), None
        return result

    real_send = BlockingTransport.send
    if name == "LOSE":
        patch.object(BlockingTransport, "send", send).start()
    else:
        sys.addaudithook(count_step)
    main()
