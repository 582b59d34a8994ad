"""A mirror: the keys with a prefix in the memory of a program, kept current by a watch.

Decides: when readers get the events, when a mirror starts from its file, and when it saves that.
Keeps true
* Readers see only committed states of the cluster, without the values that have expired. Events
  change a *draft*. Readers get it when the watch is ready, no group is open, no key is
  `skipped`, and the node is not catching up.
* A mirror never goes back to an older state of the same cluster and epoch, also after a start from
  its file. Each watch names the position of its state, and a node that is behind it sends no keys.
* A start ends. Only keys and values that arrive prolong it.
* A mirror that has started never ends by itself. After a failure it keeps its state, and retries.
* The mirror of a blocking client runs no event loop. With gevent, all threads would see that.
* I9. The draft has at most `bytes_max`.
In and out: the events of a watch in; reads, callbacks and a file out. `js/kvp2p.js` has the same
rules, and the same file.
"""
# ruff: noqa: SLF001  the classes of this module are the parts of one mirror

import inspect
import json
import logging
import math
import os
import stat
import tempfile
import threading
import time
from base64 import b64encode
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Callable,
    Generator,
    ItemsView,
    Iterator,
    Mapping,
    ValuesView,
)
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, NamedTuple, Self
from urllib.parse import quote

import anyio

from kvp2p.client.errors import RequestFailed, Unavailable
from kvp2p.client.failover import PAUSE_S_MAX, Nodes, fork_safe_lock, target_of
from kvp2p.client.steps import Deliver, Pause, Series
from kvp2p.client.watching import KeptPosition, ValueFetcher, watch_events
from kvp2p.schema.documents import Change, change_of

# Guesses.
KEY_OVERHEAD_BYTES: Final = 400  # the objects of one key
FILE_AFTER_S: Final = 2.0  # a start waits this long for a node, and then uses the file
REFUSED_PAUSE_S: Final = 30.0  # a refusal lasts until a person acts
SAVE_AGE_S: Final = 600.0  # an unchanged file is saved this often, to update its age
_START_LOOK_S: Final = 0.25  # a start checks its time limit this often
_UPKEEP_S: Final = 1.0  # expired values are dropped, and the file is saved, this often
_CLOSE_WAIT_S: Final = 0.5  # for a thread that is connecting, which nothing can interrupt

FILE_FORMAT: Final = 1  # a later release may add fields without raising it

Perform = Callable[[Series[None]], Generator[None]]
PerformAsync = Callable[[Series[None]], AsyncGenerator[None]]

_LOG: Final = logging.getLogger("kvp2p.mirror")
# Guards the keys of all mirrors. A child of `fork` must inherit neither the lock nor half a write.
_lock: Final = fork_safe_lock()


class Mirror(Mapping[str, bytes]):
    """A read-only mapping from whole keys to values. Reads come from memory, in any thread.

    `error` is the last failure of the watch, or None once it has caught up again. `waiting` is
    why the node holds back a newer state, or None: it is catching up, or receiving a large value.
    """

    def __init__(self) -> None:
        self.error: Exception | None = None
        self.waiting: str | None = None
        self._is_catching_up = False
        self._catch_ups = 0  # how many have ended
        self._resets = 0  # how often it has got all keys anew, instead of their changes
        self._puts: dict[str, Change] = {}
        self._current_at = 0.0  # in unix seconds; 0 until the mirror has a state
        self._next_expiry = math.inf
        self._is_saved = False
        self._callbacks: list[Callable[[dict[str, bytes | None]], object]] = []

    @property
    def age_s(self) -> float:
        """For how long the mirror may have missed changes. Up to about 10 while all is well."""
        self._before_read()
        return max(0.0, time.time() - self._current_at)

    def find(self, key: str) -> Change | None:
        """Return the `put` of a key, with its value, version and all other fields, or None."""
        self._before_read()
        with _lock:
            put = self._puts.get(key)
        return put if put and _expiry(put) > time.time() else None

    def snapshot(self) -> dict[str, bytes]:
        """Return a copy of one moment. Between two separate reads, a write may arrive."""
        return {put.key: put.value or b"" for put in self.find_all()}

    def find_all(self) -> list[Change]:
        """Return the `put` of each key, as of one moment."""
        self._before_read()
        with _lock:
            puts = list(self._puts.values())
            now = time.time()
        return [put for put in puts if _expiry(put) > now]

    def on_change[Callback: Callable[[dict[str, bytes | None]], object]](
        self, callback: Callback
    ) -> Callback:
        """Call a function after each change, with the new value of each changed key, or None.

        The mirror waits for the function, and logs its exceptions. This works as a decorator.
        """
        if inspect.iscoroutinefunction(callback):
            raise TypeError("the callback is async; pass a plain function, which may start a task")
        self._before_read()
        self._callbacks.append(callback)
        return callback

    def __getitem__(self, key: str) -> bytes:
        if (put := self.find(key)) is None:
            raise KeyError(key)
        return put.value or b""

    def __iter__(self) -> Iterator[str]:
        return iter(self.snapshot())

    def __len__(self) -> int:
        self._before_read()
        with _lock:
            return len(self._puts if time.time() < self._next_expiry else self.snapshot())

    def items(self) -> ItemsView[str, bytes]:
        """Return the keys and values of one moment."""
        return self.snapshot().items()

    def values(self) -> ValuesView[bytes]:
        """Return the values of one moment."""
        return self.snapshot().values()

    def _before_read(self) -> None:
        """Let a subclass check that its watch runs."""

    def _show(self, puts: Mapping[str, Change | None]) -> None:
        """Apply changes in one step, drop the expired values, and call back."""
        self._call_back(self._apply(puts, expired_upto=0))

    def _apply(
        self, puts: Mapping[str, Change | None], expired_upto: float
    ) -> dict[str, bytes | None]:
        now = max(time.time(), expired_upto)
        shown = self._puts
        changes: dict[str, bytes | None] = {}
        with _lock:
            if self._next_expiry <= now:
                puts = {**{key: put for key, put in shown.items() if put.expires_at}, **puts}
                self._next_expiry = math.inf
            for key, put in puts.items():
                if put and _expiry(put) > now:
                    self._next_expiry = min(self._next_expiry, _expiry(put))
                    if key not in shown or shown[key].version != put.version:
                        changes[key] = put.value or b""
                    shown[key] = put
                elif shown.pop(key, None):
                    changes[key] = None
        self._is_saved = self._is_saved and not changes
        return changes

    def _call_back(self, changes: dict[str, bytes | None]) -> None:
        if changes:
            for callback in tuple(self._callbacks):
                try:
                    callback(changes)
                except Exception:  # noqa: BLE001  it must not end the mirror
                    _LOG.exception("a callback of a mirror has failed")


def _expiry(put: Change) -> float:
    return put.expires_at or math.inf


def _bytes_of(event: Change | None) -> int:
    return KEY_OVERHEAD_BYTES + len(event.key) + len(event.value or b"") if event else 0


class _StartOver(Exception):
    """The draft cannot become whole. A new watch must replace it."""


class _Draft:
    """The state after all events of one watch."""

    def __init__(self, mirror: Mirror, bytes_max: int, kept: KeptPosition) -> None:
        self._mirror = mirror
        self._kept = kept
        self._bytes_max = bytes_max
        self._lag_s = 0.0
        self._reset()

    def _reset(self) -> None:
        self._events: dict[str, Change] = {}  # the last `put` or `skipped` of each key
        self._bytes = 0
        self._unshown = set(self._mirror._puts)
        self._skipped: set[str] = set()
        self._expired_upto = 0
        self._is_reset = True
        self.is_ready = self._is_quiet = False

    def take(self, change: Change) -> None:
        """Apply an event, and show the draft if it is whole. Raises RequestFailed."""
        self._is_quiet = False
        if change.event == "reset":
            self._reset()
        elif change.event == "ready":
            self.is_ready = True
        elif change.event != "caught_up":
            self._change_key(change)
        if self.is_ready and not (change.has_more or self._skipped or change.is_catching_up):
            puts = {key: self._events.get(key) for key in sorted(self._unshown)}
            mirror = self._mirror
            with _lock:  # a thread that waits for the first state must not see it too early
                changes = mirror._apply(puts, self._expired_upto)
                self._kept.move_to(change.position)
                if change.event in ("ready", "caught_up") or mirror.error or not mirror._current_at:
                    self._confirm()
                mirror._catch_ups += change.event == "caught_up"
                mirror._resets += self._is_reset
            mirror._call_back(changes)
            self._is_reset = False
            self._unshown = set()
            self._expired_upto = 0

    def _change_key(self, change: Change) -> None:
        key = change.key
        old = self._events.pop(change.key, None)
        if change.event in ("put", "skipped"):
            self._events[key] = change
        elif change.event == "expired" and old and old.version == change.version:
            # The keys of one write expire together, also if the clock of this machine is behind.
            self._expired_upto = max(self._expired_upto, old.expires_at or 0)
        (self._skipped.add if change.event == "skipped" else self._skipped.discard)(key)
        differs = key in self._events or key in self._mirror._puts
        (self._unshown.add if differs else self._unshown.discard)(key)
        self._bytes += _bytes_of(self._events.get(key)) - _bytes_of(old)
        if self._bytes > self._bytes_max:
            message = f"the keys need more than {self._bytes_max} bytes"
            raise RequestFailed(
                "mirror_too_large", f"{message}; use a longer prefix, or raise bytes_max"
            )

    def note_lag(self, lag_s: float) -> None:
        """Record the lag that a node reports with its response, and with each heartbeat."""
        self._lag_s = lag_s
        if self.is_ready and not (self._skipped or self._mirror._is_catching_up):
            self._confirm()
        elif self.is_ready and self._is_quiet and not self._mirror.waiting:
            raise _StartOver  # no event has followed `skipped`, from one heartbeat to the next
        self._is_quiet = True

    def _confirm(self) -> None:
        self._mirror._current_at = time.time() - self._lag_s
        self._mirror.error = None


@dataclass(slots=True)
class MirrorSource:
    """Where a mirror gets its keys, and its rules for watches and for the file.

    `feeding` runs them in tasks, and `_Threads` in threads.
    """

    nodes: Nodes
    namespace: str
    prefix: str
    file: Path | None
    bytes_max: int
    has_values: bool = True
    awaited_prefix: str = ""  # only large values of these keys delay the others
    waits: bool = True  # for the first state. Otherwise the caller must look at the mirror
    # With this, the mirror has only the keys that it accepts, and fetches no large value.
    accepts: Callable[[str], bool] | None = None
    kept: KeptPosition = field(default_factory=KeptPosition)  # of the state that readers see
    _saved_at: float = 0.0  # the `current_at` in the file
    _saved_position: str = ""
    _save_error: int | None = None
    _loaded_at: float = 0.0  # the `current_at` before the first watch
    _deadline: float = math.inf  # of the start, in monotonic seconds
    _held_since: float = math.inf  # since when the node has given a reason for a wait

    def _start_waits(self) -> Iterator[float]:
        """Yield for how long the start waits for `has_answer`, again and again."""
        if self._loaded_at:
            yield FILE_AFTER_S
            return
        while self.waits and time.monotonic() < self._held_since + self._held_s_max:
            yield _START_LOOK_S

    @property
    def _held_s_max(self) -> float:
        return max(self.nodes.retry_s, FILE_AFTER_S)

    def _check_start(self, mirror: Mirror) -> None:
        """Raise the error of a mirror that cannot start after that wait."""
        if not self.waits:
            return
        if mirror.error and not (mirror._current_at and isinstance(mirror.error, Unavailable)):
            raise mirror.error
        if not mirror._current_at:
            lacks = f"no whole state of {self.namespace} has come within {self._held_s_max:g} s"
            why = mirror.waiting or "the node is catching up"
            advice = "try again, or let the mirror keep a `file`"
            raise Unavailable("not_caught_up", f"{lacks}: {why}; {advice}")

    def _follow(self, mirror: Mirror, has_answer: anyio.Event | threading.Event) -> Series[None]:
        """Feed a mirror from one watch, until that raises. It delivers nothing."""

        def target_after(position: str | None) -> str:
            return target_of(
                self.namespace,
                watch=True,
                values=self.has_values,
                prefix=self.prefix,
                after=position,
            )

        def note_failure(failure: Unavailable) -> None:
            # A running watch retries for ever, but the start of a mirror has a time limit.
            mirror.error = failure
            self._deadline = min(self._deadline, time.monotonic() + self.nodes.retry_s)
            if time.monotonic() >= self._deadline:
                has_answer.set()

        def note_break(failure: Unavailable) -> None:
            draft.is_ready = False
            note_failure(failure)

        def note_waiting(reason: str | None, is_catching_up: bool) -> None:
            mirror.waiting, mirror._is_catching_up = reason, is_catching_up
            self._held_since = min(self._held_since, time.monotonic()) if reason else math.inf

        def note_replaced(key: str) -> None:
            if not mirror._current_at:
                now = time.monotonic()
                if now > replaced_at.setdefault(key, now) + self._held_s_max:
                    message = f"the value of {key!r} changes faster than it can be read"
                    raise Unavailable("changed_meanwhile", message)

        replaced_at: dict[str, float] = {}
        prefer = b"marks, await-prefix=" + quote(os.fsencode(self.awaited_prefix), safe="").encode()
        headers = ((b"Prefer", prefer),) if self.awaited_prefix else ()
        draft = _Draft(mirror, self.bytes_max, self.kept)
        watch = watch_events(
            self.nodes,
            target_after,
            None,
            note_break,
            draft.note_lag,
            note_waiting,
            headers,
            self.kept,
        )
        if self.has_values and self.accepts is None:
            watch = ValueFetcher(self.nodes, self.namespace, note_failure, note_replaced).add_to(
                watch
            )
        step = next(watch)
        while True:
            if isinstance(step, Deliver):
                draft.take(self._accepted(step.item))
                if mirror._current_at != self._loaded_at:
                    has_answer.set()
                step = next(watch)
            else:
                step = watch.send((yield step))

    def _accepted(self, change: Change) -> Change:
        """Turn the put of a key that the mirror must not have into a delete."""
        if self.accepts is None or change.event != "put":
            return change
        is_accepted = change.value is not None and self.accepts(change.key)
        return change if is_accepted else replace(change, event="delete", value=None)

    def _note_end(
        self, mirror: Mirror, has_answer: anyio.Event | threading.Event, error: Exception
    ) -> float:
        """Record why a watch has ended. Return the seconds to wait before the next one."""
        if isinstance(error, _StartOver):
            return 0
        is_refused = not isinstance(error, Unavailable)
        if is_refused and has_answer.is_set() and str(error) != str(mirror.error):
            _LOG.warning("the mirror of %s gets no changes: %s", self.namespace, error)
        mirror.error = error
        has_answer.set()
        is_missing = isinstance(error, RequestFailed) and error.is_missing_namespace
        return REFUSED_PAUSE_S if is_refused and not is_missing else PAUSE_S_MAX

    @asynccontextmanager
    async def feeding(self, mirror: Mirror, perform: PerformAsync) -> AsyncIterator[Mirror]:
        """Wait until a mirror has a state, and keep it current. Raises RequestFailed."""
        failure: BaseException | None = None
        has_answer = anyio.Event()

        async def follow() -> None:
            while True:
                try:
                    async with aclosing(perform(self._follow(mirror, has_answer))) as watch:
                        await anext(watch)
                except Exception as error:  # noqa: BLE001  the program reads it from the mirror
                    await anyio.sleep(self._note_end(mirror, has_answer, error))

        async def save() -> None:
            if self._is_save_due(mirror):
                with anyio.CancelScope(shield=True):
                    await anyio.to_thread.run_sync(self._save, mirror)

        async def expire_and_save() -> None:
            while True:
                await anyio.sleep(_UPKEEP_S)
                mirror._show({})
                await save()

        await anyio.to_thread.run_sync(self._load, mirror)
        async with AsyncExitStack() as stack:
            stack.push_async_callback(save)
            tasks = await stack.enter_async_context(anyio.create_task_group())
            tasks.start_soon(follow)
            try:
                for wait_s in self._start_waits():
                    with anyio.move_on_after(wait_s):
                        await has_answer.wait()
                        break
                self._check_start(mirror)
                await save()
                tasks.start_soon(expire_and_save)
                yield mirror
            except (Exception, SystemExit, KeyboardInterrupt) as error:  # noqa: BLE001
                failure = error  # it is raised below, so that the caller gets no exception group
            tasks.cancel_scope.cancel()
        if failure is not None:
            raise failure

    def _load(self, mirror: Mirror) -> None:
        if self.file is None:
            return
        content = b""
        try:
            saved = json.loads(content := _read_unless_planted(self.file))
            if saved["format"] != FILE_FORMAT:
                found = f"it has format {saved['format']}"
                raise ValueError(f"{found}, and this client reads format {FILE_FORMAT}")
            source = (saved["namespace"], saved["prefix"])
            current_at = float(saved["current_at"])
            puts = {
                fields["key"]: change_of("put", fields, None, has_more=False)
                for fields in saved["keys"]
            }
            if source == (self.namespace, self.prefix):
                mirror._show(puts)
                mirror._current_at = self._saved_at = self._loaded_at = current_at
                self.kept.text = self._saved_position = str(saved.get("position", ""))
                mirror._is_saved = True
        except FileNotFoundError:
            pass
        except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
            if not may_be_state_file(content):
                message = f"{self.file} is not the file of a mirror, and would be replaced"
                raise ValueError(f"{message}; name another file") from None
            _LOG.warning("the mirror cannot read %s, and starts without it: %s", self.file, error)

    def _is_save_due(self, mirror: Mirror) -> bool:
        is_same = mirror._is_saved and self.kept.text == self._saved_position
        is_due = not is_same or mirror._current_at > self._saved_at + SAVE_AGE_S
        return bool(self.file and mirror._current_at and is_due)

    def _save(self, mirror: Mirror) -> None:
        """Write the file if that is due. The mirror may change meanwhile."""
        if self.file and self._is_save_due(mirror):
            with _lock:
                mirror._is_saved = True
                puts = list(mirror._puts.values())
                current_at, position = mirror._current_at, self.kept.text
            try:
                self._write(self.file, puts, current_at, position)
                self._saved_at, self._saved_position = current_at, position
                self._save_error = None
            except OSError as error:
                if error.errno != self._save_error:
                    _LOG.warning("the mirror cannot save %s, and retries: %s", self.file, error)
                mirror._is_saved = False
                self._save_error = error.errno

    def _write(self, file: Path, puts: list[Change], current_at: float, position: str) -> None:
        """Replace the file in one step. Only its owner may read it."""
        head = {
            "format": FILE_FORMAT,
            "namespace": self.namespace,
            "prefix": self.prefix,
            "current_at": current_at,
            "position": position,
        }
        descriptor, name = tempfile.mkstemp(prefix=f"{file.name}.", dir=file.parent)
        try:
            with os.fdopen(descriptor, "w") as new:
                new.write(json.dumps(head | {"keys": list(map(_event_data, puts))}))
                new.flush()
                os.fsync(descriptor)
            Path(name).replace(file)
        finally:
            Path(name).unlink(missing_ok=True)


def may_be_state_file(content: bytes) -> bool:
    """Return whether a file is one of ours, also of a later format, or what a crash left of it."""
    try:
        saved = json.loads(content)
    except ValueError:
        return not content.strip(b"\0") or content.startswith(b'{"format":')
    return isinstance(saved, dict) and saved.keys() >= {"format", "prefix"}


def _read_unless_planted(file: Path) -> bytes:
    """Raise ValueError for a file of another user in a folder such as /tmp."""
    is_shared = file.parent.stat().st_mode & stat.S_ISVTX
    if is_shared and file.lstat().st_uid != os.geteuid():
        raise ValueError("another user has put it into a shared folder")
    return file.read_bytes()


def _event_data(put: Change) -> dict[str, Any]:
    """Return a put as a node would send it."""
    return {
        "key": put.key,
        "version": put.version,
        "size": put.size,
        "metadata": put.metadata,
        "headers": put.headers,
        "expires_at": put.expires_at,
        "value": b64encode(put.value or b"").decode("ascii"),
        "base64": True,
    }


class MirrorProgress(NamedTuple):
    """What `kvp2p sync` and `run` must know to combine mirrors.

    `catch_ups` have ended. With each of the `resets`, the mirror has got all keys anew.
    `position` is the text of its `KeptPosition`.
    """

    has_state: bool
    is_catching_up: bool
    catch_ups: int
    resets: int
    position: str


def progress_of(mirror: ThreadMirror) -> MirrorProgress:
    """Return the progress of a mirror, as of one moment."""
    with _lock:
        return MirrorProgress(
            has_state=bool(mirror._current_at),
            is_catching_up=mirror._is_catching_up,
            catch_ups=mirror._catch_ups,
            resets=mirror._resets,
            position=mirror._source.kept.text,
        )


class _Threads:
    """Keep a mirror current in one process: one thread watches, and one expires and saves.

    With gevent they are greenlets, which a child of `fork` inherits. There they only sleep.
    """

    def __init__(self, source: MirrorSource, mirror: Mirror, perform: Perform) -> None:
        self.process = os.getpid()
        self.stop = threading.Event()
        self._source = source
        self._mirror = mirror
        self._perform = perform
        self._has_answer = threading.Event()
        self._changing = threading.Lock()  # held while the mirror changes, and calls back
        self.watcher = self._thread(self._watch)
        self.saver = self._thread(self._expire_and_save)

    def _thread(self, work: Callable[[], None]) -> threading.Thread:
        def run() -> None:
            work()
            while self.process != os.getpid():  # `threading` would print a KeyError at its end
                time.sleep(3_600)

        return threading.Thread(None, run, "kvp2p.mirror", daemon=True)

    @property
    def _is_running(self) -> bool:
        return not self.stop.is_set() and self.process == os.getpid()

    def wait_for_state(self) -> None:
        """Wait until the mirror can start, and save it. Raises RequestFailed."""
        any(map(self._has_answer.wait, self._source._start_waits()))
        with self._changing:
            self._source._check_start(self._mirror)
        self._source._save(self._mirror)

    def join(self) -> None:
        """After `stop`, wait for the last callback and the last save, unless a callback asks."""
        if threading.current_thread() not in (self.watcher, self.saver):
            if self.saver.is_alive():
                self.saver.join()
            if self.watcher.is_alive():
                self.watcher.join(_CLOSE_WAIT_S)

    def _watch(self) -> None:
        while self._is_running:
            try:
                next(self._perform(self._steps_until_stop()), None)
            except Exception as error:  # noqa: BLE001  the program reads it from the mirror
                with self._changing:
                    if not self._is_running:
                        return
                    pause_s = self._source._note_end(self._mirror, self._has_answer, error)
                self.stop.wait(pause_s)

    def _steps_until_stop(self) -> Series[None]:
        watch = self._source._follow(self._mirror, self._has_answer)
        result = None
        while True:
            with self._changing:
                if not self._is_running:
                    return
                step = watch.send(result)
            if isinstance(step, Pause):
                self.stop.wait(step.seconds)
                result = None
            else:
                result = yield step

    def _expire_and_save(self) -> None:
        is_last = False
        while not is_last:
            is_last = self.stop.wait(_UPKEEP_S)
            if self.process != os.getpid():
                return
            with self._changing:
                if not is_last:
                    self._mirror._show({})
            self._source._save(self._mirror)


class ThreadMirror(Mirror):
    """The mirror of a blocking client. Its watch runs in a thread. Close it, or use `with`.

    A child of `fork` starts a thread of its own when it first uses the mirror.
    """

    def __init__(
        self, source: MirrorSource, perform: Perform, on_close: Callable[[Mirror], object]
    ) -> None:
        """`on_close` must close the connections of `perform`, which wakes the watch."""
        super().__init__()
        self._source = source
        self._perform = perform
        self._on_close = on_close
        self._is_closed = False
        source._load(self)
        self._threads = _Threads(source, self, perform)
        try:
            self._threads.watcher.start()
            self._threads.wait_for_state()
            self._threads.saver.start()
        except BaseException:
            self.close()
            raise

    def _before_read(self) -> None:
        if self._threads.process == os.getpid():
            return
        with _lock:
            if self._threads.process == os.getpid() or self._is_closed:
                return
            self._threads = _Threads(self._source, self, self._perform)
        self._threads.watcher.start()
        self._threads.saver.start()

    def close(self) -> None:
        """End the watch, and save the file. The last state stays readable."""
        self._is_closed = True
        is_own = self._threads.process == os.getpid()
        if is_own:
            self._threads.stop.set()
        self._on_close(self)
        if is_own:
            self._threads.join()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
