"""The steps that a call asks its client to perform.

A call is a generator that does no I/O: a `Plan`. It yields a step, and gets the result of the step
back. `Client` performs the steps with blocking I/O, and `AsyncClient` with `await`.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from kvp2p.client.pipelined.request import Headers

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Send:
    """Send a request once. The result is a `Response` or a `ConnectionLost`.

    The node may be silent for `timeout_s`. With `is_stream`, the body of a 200 is not read: it
    stays open for `Receive`, until the plan yields another `Send`, pauses or ends.
    """

    method: str
    url: str
    target: str
    headers: Headers
    body: bytes
    timeout_s: float
    is_stream: bool = False


@dataclass(frozen=True, slots=True)
class Receive:
    """Read from the open stream. The result is bytes, b"" at its end, or a `ConnectionLost`."""


@dataclass(frozen=True, slots=True)
class Pause:
    """Wait."""

    seconds: float


@dataclass(frozen=True, slots=True)
class Deliver(Generic[T]):
    """Give an item to the caller, who iterates over the call."""

    item: T


Step = Send | Receive | Pause
# A call that returns a T.
Plan = Generator[Step, Any, T]
# A call that delivers any number of T.
Series = Generator[Step | Deliver[T], Any, None]
