"""The steps of `kvp2p sync` for each state of the keys: build, check, switch, check, reload.

A bad state must not stay in front of a program. So each one is tried like a deployment with a
rollback: the new files are built aside, and switched in. The user's check and reload then judge
them. If either fails, the last good files return, and the state is *refused*.

Decides:
* When a refused state is tried again. It is not if it was shown, and the old state then worked: the
  program would see the bad files again. All other causes may pass, such as a full disk.
* Only deletes that a watch has reported can empty the directory. Without keys, a directory that
  has had none gets no first state, and no reload.
Keeps true: the report names the version of a rollout only when its state is loaded or refused.
In and out: states of the keys in; files, hooks, lines on stderr and a report out.
"""

from __future__ import annotations

import hashlib
import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec import UNSET, UnsetType

from kvp2p.client import RequestFailed
from kvp2p.core.backoff import next_wait
from kvp2p.schema.status.wording import counted
from kvp2p.tools.bulk.reads import VersionGone
from kvp2p.tools.output import count_progress, escaped, say
from kvp2p.tools.sync.directory.records import StateManifest
from kvp2p.tools.sync.directory.synced_directory import NewState, SyncedDirectory
from kvp2p.tools.sync.followed_keys import FollowedKeys, KeyState, StateRefused, no_keys
from kvp2p.tools.sync.hooks import run_on_folder
from kvp2p.tools.sync.reports import MESSAGE_CHARS_MAX, LastRefusal, SyncReport
from kvp2p.tools.sync.safe_names import require_paths

if TYPE_CHECKING:
    from kvp2p.tools.sync.templates import FileTemplate

# Guesses.
PASS_INTERVAL_S: Final = 30.0  # without a change. It doubles with each refusal of one state
PASS_INTERVAL_S_MAX: Final = 3_600.0
_STEP_S: Final = 1.0
_REFUSAL_KEPT_S: Final = 86_400.0  # as long as the history has the record of its rollout

_NO_KEYS: Final = "there are no keys yet"


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncOptions:
    """The options of the command. `timeout_s` limits the check.

    `reload` makes the program load the shown files. It returns how that has failed, or "".
    """

    namespaces: Sequence[str]
    reload: Callable[[], str]
    templates: Sequence[FileTemplate] = ()
    writes_keys: bool = True
    allows_empty: bool = False
    awaits_first_key: bool = True  # otherwise a start without keys is refused
    check: str | None = None
    timeout_s: float = 0


def files_of_keys(manifest: StateManifest | None) -> set[str]:
    """Return the files that are values of keys. The source of a template has no space."""
    return (
        {name for name, file in manifest.files.items() if " " in file.source} if manifest else set()
    )


class _Superseded(Exception):
    """The burst of writes went on while its state was built."""


class _CheckFailed(StateRefused):
    """The command of `--check` has failed."""


class Syncer:
    """Keeps a directory equal to the keys. `tried` is the last state that it loaded or refused."""

    def __init__(
        self, keys: FollowedKeys, directory: SyncedDirectory, options: SyncOptions
    ) -> None:
        self._keys = keys
        self._directory = directory
        self._options = options
        self.tried: KeyState | None = None
        self._running: dict[str, str] = {}
        self._refused = ""
        self._last_refusal: LastRefusal | UnsetType = UNSET  # during a rollout
        self._refusal_kept_until = 0.0
        self._waiting = ""
        self._lacks_first_key = False
        self._interval_s = PASS_INTERVAL_S
        self._next_pass_at = 0.0

    @property
    def report(self) -> SyncReport:
        has_last_refusal = not self._refused and time.monotonic() < self._refusal_kept_until
        return SyncReport(
            running={name: self._running.get(name) or None for name in self._options.namespaces},
            refused=self._refused or None,
            rollouts=self.tried.rollouts if self.tried else {},
            waiting=self._waiting or None,
            last_refusal=self._last_refusal if has_last_refusal else UNSET,
        )

    def recover(self) -> None:
        """Undo a switch that a crash has interrupted, or repeat its reload. This needs no node.

        Call it before the first step. No older state then replaces a whole one.
        """
        with self._noting_outcome():
            self._undo_unfinished_switch()
            self._reload_if_due()
        manifest = self._directory.manifest
        if manifest and self._directory.has_whole_state_of(self._options.namespaces):
            self._keys.start_from(manifest.positions)

    def step(self) -> SyncReport:
        """Wait a moment for a new state, apply it, and return the report.

        Raises RequestFailed only if a node refuses the first watch of a namespace.
        """
        self._keys.connect()
        is_due = time.monotonic() >= self._next_pass_at
        if is_due:
            self._next_pass_at = time.monotonic() + self._interval_s
            self._keys.repeat()
        try:
            if state := self._keys.next_state(_STEP_S):
                self._try(state, is_due=is_due)
        except VersionGone, _Superseded:
            self._next_pass_at = 0.0
            time.sleep(_STEP_S / 20)  # the watch brings the newer version
        except RequestFailed as error:
            self._note_waiting(f"the values cannot be read: {error}")
            self._next_pass_at = 0.0
            time.sleep(_STEP_S)
        else:
            self._note_waiting(self._keys.problem or (_NO_KEYS if self._lacks_first_key else ""))
        return self.report

    def _try(self, state: KeyState, *, is_due: bool) -> None:
        is_new = self.tried is None or state.keys != self.tried.keys
        if (
            self.tried is not None and not is_new
        ):  # writes of other keys must not rewrite the record
            state = state._replace(positions=self.tried.positions)
        if is_new or is_due:
            is_retry = bool(self._refused) and not is_new
            previous_s = self._interval_s if is_retry else 0.0
            self._interval_s = next_wait(
                previous_s, first=PASS_INTERVAL_S, longest=PASS_INTERVAL_S_MAX
            )
            with self._noting_outcome():
                self._undo_unfinished_switch()
                self._lacks_first_key = self._require_keys(state)
                if not self._lacks_first_key:
                    self._update_files(state)
                self._reload_if_due()
            self._next_pass_at = time.monotonic() + self._interval_s
        self.tried = state
        if self._refused and state.rollouts:
            self._last_refusal = LastRefusal(self._refused, state.rollouts)
            self._refusal_kept_until = time.monotonic() + _REFUSAL_KEPT_S

    def _undo_unfinished_switch(self) -> None:
        if self._directory.recover():
            say("The last switch was interrupted, so the old files are back.")

    def _require_keys(self, state: KeyState) -> bool:
        """Refuse an empty state, whose cause may be a wrong name, or an emptied cluster.

        Return whether to wait instead, because the first import or rollout may still come.
        """
        manifest = self._directory.manifest
        if not state.is_suspiciously_empty or self._options.allows_empty:
            return False
        if manifest is not None and manifest.has_keys:
            raise no_keys("all files would be deleted")
        if not self._options.awaits_first_key:
            raise no_keys("a program would start without its files")
        return True

    def _update_files(self, state: KeyState) -> None:
        directory = self._directory
        with directory.building() as new:
            self._fill(new, state)
            files = counted(len(new.files), "file")
            if new.written or new.removed or directory.manifest is None:
                if not self._keys.wait_until_final():
                    raise _Superseded
                self._switch_to(new, state)
                say(f"Switched to {files}, {len(new.written)} of them new.")
                return
            directory.relabel(new, state)
        if self.tried is None or self._refused:
            say(f"{directory.path} is current, with {files}.")

    def _fill(self, new: NewState, state: KeyState) -> None:
        """Add each file with a *source*: a text that changes whenever its content may change."""
        options = self._options
        keys = state.keys if options.writes_keys else {}
        for template in options.templates:
            if template.name in keys:
                raise StateRefused(f"both a key and a template make the file {template.name}")
        require_paths({*keys, *(template.name for template in options.templates)})
        sources = {name: f"{key.version} {key.key}" for name, key in keys.items()}
        changed = [key for name, key in keys.items() if not new.keep(name, sources[name])]
        with count_progress("reading", len(changed), is_shown=self.tried is None) as advance:
            for name, copy in self._keys.read_values(changed):
                new.add(name, sources[name], copy)
                advance()
        if options.templates:
            self._render(new, state)

    def _render(self, new: NewState, state: KeyState) -> None:
        from kvp2p.tools.sync.templates import TemplateValues

        values = TemplateValues(self._keys, state.keys)
        for template in self._options.templates:
            inputs = repr((template.text, sorted(state.keys.items())))
            source = hashlib.sha256(inputs.encode()).hexdigest()
            if not new.keep(template.name, source):
                new.add(template.name, source, partial(template.render, values.read, state.keys))

    def _switch_to(self, new: NewState, state: KeyState) -> None:
        """Check a copy, switch, and check the real files. A copy may include them by their path."""
        directory, check = self._directory, self._options.check
        if check is not None and "{}" in check:
            with directory.copy_of(new) as copy:
                self._check(copy)
        try:
            with directory.switching(new, state):
                self._check(directory.files_path())
        except _CheckFailed:
            say("Took the new files back, because the check has failed with them in their place.")
            if not run_on_folder(check, directory.files_path(), self._options.timeout_s):
                self._interval_s = math.inf  # the old state passes, so the new one is at fault
            raise

    def _check(self, folder: Path) -> None:
        if problem := run_on_folder(self._options.check, folder, self._options.timeout_s):
            raise _CheckFailed(f"the check {problem}")

    def _reload_if_due(self) -> None:
        directory = self._directory
        if not directory.is_reload_due:
            return
        reload = self._options.reload
        if not (problem := reload()):
            directory.confirm()
            return
        if directory.switch_back():
            say("Switched back to the last good state.")
            if not reload():
                directory.confirm()
                self._interval_s = math.inf  # the old state loads, so the new one is at fault
        raise StateRefused(f"the reload {problem}")

    @contextmanager
    def _noting_outcome(self) -> Iterator[None]:
        """Record why the block has refused a state, and which versions the files have now."""
        try:
            try:
                yield
            finally:
                manifest = self._directory.manifest
                self._running = manifest.versions if manifest else {}
        except (StateRefused, OSError) as error:
            cause = "the files cannot be written: " if isinstance(error, OSError) else ""
            self._refused = escaped(f"{cause}{error}")[:MESSAGE_CHARS_MAX]
            say(f"Refused: {self._refused}")
        else:
            self._refused = ""

    def _note_waiting(self, reason: str) -> None:
        if reason and not self._waiting:
            say(f"Waiting, and the files stay: {escaped(reason)}")
        elif self._waiting and not reason:
            say("Changes arrive again.")
        self._waiting = escaped(reason)[:MESSAGE_CHARS_MAX]
