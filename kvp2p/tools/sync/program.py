"""Runs a program with keys as its environment variables, as envconsul does: `kvp2p run`.

A process gets its environment only at its start. So this module waits for a whole state of the
keys, checks their names and sizes, and then starts the program. A later change needs a restart.
Without `restarts`, the program replaces this process, and gets signals and the terminal as if it
had been started directly. With it, this process supervises the program, and passes signals on.

Keeps true: a running program is stopped only for a state that is whole, safe and different.
The last state in the state file passes the same checks as one from a node.
"""

import os
import signal
import subprocess
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path
from typing import Final, NoReturn

from kvp2p.client import RequestFailed
from kvp2p.tools.failures import NOT_STARTED, NOT_WELL, REFUSED, Failure
from kvp2p.tools.output import escaped, say
from kvp2p.tools.session import Session
from kvp2p.tools.standard_streams import exiting_on_signals
from kvp2p.tools.sync.followed_keys import (
    QUIET_MS_DEFAULT,
    READ_RETRY_S,
    TIMEOUT_S_DEFAULT,
    FollowedKeys,
    KeyState,
    StateRefused,
    no_keys,
)
from kvp2p.tools.sync.hooks import reap_orphans, signal_group
from kvp2p.tools.sync.safe_names import require_variables
from kvp2p.tools.sync.saved_variables import SavedVariables

# Linux allows 128 KiB for NAME=VALUE with its NUL, and usually 2 MiB with all arguments.
VARIABLE_BYTES_MAX: Final = 128 * 1024 - 2
ENVIRONMENT_BYTES_MAX: Final = 512 * 1024
_ENDING_SIGNALS: Final = ("SIGINT", "SIGTERM", "SIGQUIT")
_OTHER_SIGNALS: Final = ("SIGHUP", "SIGUSR1", "SIGUSR2", "SIGALRM", "SIGWINCH")
_POLL_S: Final = 0.05
_STEP_S: Final = 1.0


@dataclass(frozen=True, kw_only=True, slots=True)
class RunOptions:
    """The options of `kvp2p run`. `allowed` has the patterns of --allow."""

    namespaces: Sequence[str]
    prefix: str = ""
    restarts: bool = False
    allowed: Sequence[str] = ()
    state_file: Path | None = None
    allows_empty: bool = False
    quiet_ms: int = QUIET_MS_DEFAULT
    timeout_s: int = TIMEOUT_S_DEFAULT


def run_with_keys(session: Session, program: list[str], options: RunOptions) -> NoReturn:
    """Run a program, and end this process with its exit code. Call it in the main thread.

    Raises Failure if there is no acceptable state, or if the program cannot be started.
    """
    namespaces, prefix, timeout_s = options.namespaces, options.prefix, options.timeout_s
    with session.client(min(timeout_s, READ_RETRY_S)) as client:
        keys = FollowedKeys(client, namespaces, prefix, options.quiet_ms / 1_000, timeout_s)
        file = options.state_file
        saved = None if file is None else SavedVariables(file, namespaces, prefix)
        environment = _Environment(keys, options.allowed, saved, allows_empty=options.allows_empty)
        with exiting_on_signals():  # PID 1 would ignore a signal without a handler
            environment.wait_for_first(timeout_s)
        if options.restarts:
            threading.Thread(target=environment.follow, daemon=True).start()
            raise SystemExit(_RestartedProgram(program, environment, timeout_s).run())
    _replace_process(program, environment.variables)


class _Environment:
    """The `variables` of the last state that was accepted."""

    def __init__(
        self,
        keys: FollowedKeys,
        allowed: Sequence[str],
        saved: SavedVariables | None,
        *,
        allows_empty: bool,
    ) -> None:
        self._allows_empty = allows_empty
        self._saved = saved
        self._keys = keys
        self._allowed = allowed
        self._waiting = ""
        self.variables: dict[str, str] = {}

    def wait_for_first(self, timeout_s: int) -> None:
        last = self._load()
        self.variables = last or {}
        try:
            why = self._keys.wait_for_first(
                lambda: None if self._update() else self._waiting, has_last_state=last is not None
            )
        except StateRefused as error:
            if last is None:
                raise Failure(NOT_WELL, "keys_refused", str(error)) from error
            why = f"the new ones are refused: {error}"
        if why is None:
            return
        if last is None:
            advice = "" if self._saved else "With --state-file, it starts with its last variables."
            message = f"gave up after {timeout_s} s: {why}"
            raise Failure(REFUSED, "keys_unavailable", message, advice)
        say(
            f"kvp2p: the variables are the last whole state, and may be out of date: {escaped(why)}"
        )

    def _load(self) -> dict[str, str] | None:
        if self._saved is None:
            return None
        try:
            if (variables := self._saved.load()) is not None:
                require_variables(variables, self._allowed)
                _require_values(variables)
        except StateRefused as error:
            say(f"kvp2p: {self._saved.path} is not used: {escaped(str(error))}")
            return None
        self._keys.start_from(self._saved.positions)
        return variables if variables or self._allows_empty else None

    def follow(self) -> None:
        while True:
            try:
                self._update()
            except StateRefused as error:
                say(f"kvp2p: refused, and the program goes on: {error}")
            except RequestFailed as error:  # of the first watch, after a start from --state-file
                self._note_waiting(str(error))
                time.sleep(_STEP_S)

    def _update(self) -> bool:
        """Wait a moment for a new state, and return whether there was one."""
        self._keys.connect()
        state = self._keys.next_state(_STEP_S)
        self._note_waiting(self._keys.problem)
        if state is None or not self._keys.wait_until_final():
            return False
        self._require_keys(state)
        require_variables(state.keys, self._allowed)
        _require_sizes({name: len(name) + key.size for name, key in state.keys.items()})
        variables = {}
        try:
            for name, copy in self._keys.read_values(list(state.keys.values())):
                copy((value := BytesIO()).write)
                variables[name] = os.fsdecode(value.getvalue())
        except RequestFailed as error:
            self._note_waiting(f"the values cannot be read: {error}")
            self._keys.repeat()
            time.sleep(_STEP_S)
            return False
        _require_values(variables)
        if self._saved is not None:
            self._saved.save(variables, state.positions)
        self.variables = variables
        return True

    def _require_keys(self, state: KeyState) -> None:
        """Refuse an empty state, whose cause may be a wrong name, or an emptied cluster."""
        if state.is_suspiciously_empty and not self._allows_empty:
            if self.variables:
                raise no_keys("all variables would be dropped")
            raise no_keys("the program would get no variables")

    def _note_waiting(self, reason: str) -> None:
        if reason and not self._waiting:
            say(f"kvp2p: waiting: {escaped(reason)}")
        self._waiting = reason


def _require_values(variables: dict[str, str]) -> None:
    _require_sizes({name: len(os.fsencode(name + value)) for name, value in variables.items()})
    for name, value in variables.items():
        if "\0" in value:
            raise StateRefused(f"the value of {name} has a NUL, which no variable can hold")


def _require_sizes(sizes: dict[str, int]) -> None:
    for name, size in sizes.items():
        if size > VARIABLE_BYTES_MAX:
            raise StateRefused(f"{name} has {size} bytes; the limit is {VARIABLE_BYTES_MAX}")
    if (size := sum(sizes.values())) > ENVIRONMENT_BYTES_MAX:
        raise StateRefused(f"the variables have {size} bytes; the limit is {ENVIRONMENT_BYTES_MAX}")


def _replace_process(program: list[str], variables: dict[str, str]) -> NoReturn:
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and that is inherited
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvpe(program[0], program, os.environ | variables)  # noqa: S606  it needs no shell
    except OSError as error:
        raise _not_started(program, error) from error


def _not_started(program: list[str], error: OSError) -> Failure:
    return Failure(
        NOT_STARTED, "program_not_started", f"cannot start {program[0]}: {error.strerror}"
    )


class _RestartedProgram:
    """A program in a session of its own. So it gets Ctrl-C only once, from this process."""

    def __init__(self, program: list[str], environment: _Environment, timeout_s: int) -> None:
        self._program = program
        self._environment = environment
        self._timeout_s = timeout_s
        self._signals: list[signal.Signals] = []
        self._is_ending = False

    def run(self) -> int:
        """Return the exit code when the program ends, except for a restart."""
        for name in (*_ENDING_SIGNALS, *_OTHER_SIGNALS):
            if signal.getsignal(signal.Signals[name]) is not signal.SIG_IGN:  # as under nohup
                signal.signal(signal.Signals[name], self._note_signal)
        while True:
            variables = self._environment.variables
            process = self._start(variables)
            while process.poll() is None and (
                self._is_ending or variables == self._environment.variables
            ):
                self._pass_signals(process)
            if is_restart := process.returncode is None:
                say("kvp2p: the variables have changed; restarting the program")
                self._stop(process)
            if self._is_ending or not is_restart:
                status = process.wait()
                return status if status >= 0 else 128 - status

    def _start(self, variables: dict[str, str]) -> subprocess.Popen[bytes]:
        try:
            return subprocess.Popen(
                self._program, env=os.environ | variables, start_new_session=True
            )
        except OSError as error:
            raise _not_started(self._program, error) from error

    def _stop(self, process: subprocess.Popen[bytes]) -> None:
        """End the program with its children: a shell script ends sooner than its server."""
        signal_group(process, signal.SIGTERM)
        deadline = time.monotonic() + self._timeout_s
        with suppress(ProcessLookupError):
            while time.monotonic() < deadline:
                self._pass_signals(process)
                process.poll()
                os.killpg(process.pid, 0)
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    def _note_signal(self, number: int, _frame: object) -> None:
        self._signals.append(signal.Signals(number))
        self._is_ending |= signal.Signals(number).name in _ENDING_SIGNALS

    def _pass_signals(self, process: subprocess.Popen[bytes]) -> None:
        time.sleep(_POLL_S)
        reap_orphans(process)
        while self._signals:
            if (number := self._signals.pop(0)).name in _ENDING_SIGNALS:
                signal_group(process, number)
            else:
                process.send_signal(number)
