"""Makes a run of trio depend only on a seed.

Two libraries make random choices, so this module replaces their sources of randomness:
* trio shuffles the tasks that can run. This module replaces trio's random generator. It also turns
  on a private switch of trio, with which trio sorts the tasks before it shuffles them.
* wsproto takes nonces and masks from the operating system.

All other code gets its random numbers as an argument. The order of a set has no effect either: trio
may wake tasks in the order of a set, but it sorts them before they run.

Decides: which tasks run. The tasks of a paused process do not.
Keeps true: the end of the `with` block restores both libraries. During the block, nothing else in
this process may run trio.
In and out: a seed and a function for log lines in; a `with` block out, in which trio runs.
"""

from collections.abc import Callable, Iterator, Mapping, MutableMapping
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from random import Random
from types import ModuleType, SimpleNamespace
from typing import Any, NoReturn, Protocol

import structlog
import trio
import wsproto.frame_protocol
import wsproto.utilities
from trio._core import _run as scheduler


class Owner(Protocol):
    """The node to which a task belongs. Tasks inherit it from the task that starts them."""

    name: str

    @property
    def is_paused(self) -> bool: ...


OWNER: ContextVar[Owner | None] = ContextVar("owner", default=None)
OnLogLine = Callable[[str], None]


@contextmanager
def deterministic(seed: int, on_log_line: OnLogLine) -> Iterator[None]:
    """Use random numbers from a seed in trio and wsproto during a `with` block. Each log event is
    passed to `on_log_line` as text.
    """

    def take_log(_: Any, level: str, event: MutableMapping[str, Any]) -> NoReturn:
        owner = OWNER.get()
        on_log_line(
            f"{'--' if owner is None else owner.name} {level}: {event.pop('event')} {_show(event)}"
        )
        raise structlog.DropEvent

    masks = SimpleNamespace(urandom=Random(f"{seed} masks").randbytes)
    with ExitStack() as replaced:
        replaced.callback(structlog.configure, **structlog.get_config())
        structlog.configure(processors=[take_log], cache_logger_on_first_use=False)
        replaced.enter_context(replacing(scheduler, "_ALLOW_DETERMINISTIC_SCHEDULING", True))
        replaced.enter_context(replacing(scheduler, "_r", _Order(f"{seed} tasks")))
        replaced.enter_context(replacing(wsproto.frame_protocol, "os", masks))
        replaced.enter_context(replacing(wsproto.utilities, "os", masks))
        yield


class _Order(Random):
    """Replaces trio's random generator, and holds back the tasks of paused processes.

    trio calls `shuffle` in each step of its loop, with the tasks that are ready.
    """

    _stopped: list[trio.lowlevel.Task] = []  # noqa: RUF012  it is replaced, never changed

    def shuffle(self, batch: list[trio.lowlevel.Task]) -> None:
        tasks = self._stopped + batch
        self._stopped = [task for task in tasks if _is_stopped(task)]
        batch[:] = [task for task in tasks if not _is_stopped(task)] if self._stopped else tasks
        super().shuffle(batch)


def _is_stopped(task: trio.lowlevel.Task) -> bool:
    owner = task.context.get(OWNER)
    return owner is not None and owner.is_paused


@contextmanager
def replacing(module: ModuleType, name: str, value: object) -> Iterator[None]:
    """Replace an attribute of a module during a `with` block."""
    before = getattr(module, name)
    setattr(module, name, value)
    try:
        yield
    finally:
        setattr(module, name, before)


def _show(fields: Mapping[str, object]) -> str:
    return " ".join(f"{name}={value}" for name, value in fields.items())
