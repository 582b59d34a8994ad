"""The steps of `kvp2p sync` for each state of the keys: build, check, switch, reload.

Decides: when a refused state is tried again. A state that has broken the reload is not, because the
program would see it again. All other causes may pass, such as a full disk.
Keeps true: the report names the version of a rollout only when its state is loaded or refused.
In and out: states of the keys in; files, hooks, lines on stderr and a report out.
"""

from __future__ import annotations

import hashlib
import math
import shlex
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from kvp2p.cli.bulk_reads import VersionGone
from kvp2p.cli.delivery.followed_keys import FollowedKeys, KeyState, StateRefused
from kvp2p.cli.delivery.hooks import run_hook
from kvp2p.cli.delivery.reports import MESSAGE_CHARS_MAX, SyncReport
from kvp2p.cli.delivery.safe_names import require_paths
from kvp2p.cli.delivery.synced_directory import NewState, SyncedDirectory
from kvp2p.cli.output import count_progress, say, shown
from kvp2p.client import RequestFailed, Unavailable
from kvp2p.client.status.wording import counted

if TYPE_CHECKING:
    from kvp2p.cli.delivery.templates import FileTemplate

# Guesses.
PASS_INTERVAL_S: Final = 30.0  # without a change. It doubles with each refusal of one state
PASS_INTERVAL_S_MAX: Final = 3_600.0
_STEP_S: Final = 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncOptions:
    """The options of the command. `timeout_s` limits each hook."""

    namespaces: Sequence[str]
    templates: Sequence[FileTemplate]
    check: str | None
    reload: str | None
    timeout_s: float


class _Superseded(Exception):
    """The burst of writes went on while its state was built."""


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
        self._waiting = ""
        self._interval_s = PASS_INTERVAL_S
        self._next_pass_at = 0.0

    @property
    def report(self) -> SyncReport:
        return SyncReport(
            running={name: self._running.get(name) for name in self._options.namespaces},
            refused=self._refused or None,
            rollouts=self.tried.rollouts if self.tried else {},
            waiting=self._waiting or None,
        )

    def recover(self) -> None:
        """Complete a switch that a crash has interrupted. This needs no node."""
        with self._noting_outcome():
            self._directory.repair_links()
            self._reload_if_due()

    def step(self) -> None:
        """Wait a moment for a new state, and apply it.

        Raises RequestFailed only if a node refuses the first watch of a namespace.
        """
        try:
            self._keys.connect()
        except Unavailable as error:
            self._note_waiting(str(error))
            time.sleep(_STEP_S)
            return
        is_due = time.monotonic() >= self._next_pass_at
        if is_due:
            self._next_pass_at = time.monotonic() + self._interval_s
            self._keys.repeat()
        try:
            if state := self._keys.next_state(_STEP_S):
                self._try(state, is_due=is_due)
        except (VersionGone, _Superseded):
            self._next_pass_at = 0.0
            time.sleep(_STEP_S / 20)  # the watch brings the newer version
        except RequestFailed as error:
            self._note_waiting(f"the values cannot be read: {error}")
            self._next_pass_at = 0.0
            time.sleep(_STEP_S)
        else:
            self._note_waiting(self._keys.problem)

    def _try(self, state: KeyState, *, is_due: bool) -> None:
        is_new = self.tried is None or state.keys != self.tried.keys
        if is_new or is_due:
            is_retry = bool(self._refused) and not is_new
            longer_s = min(2 * self._interval_s, PASS_INTERVAL_S_MAX)
            self._interval_s = longer_s if is_retry else PASS_INTERVAL_S
            with self._noting_outcome():
                try:
                    self._update_files(state)
                    self._reload_if_due()
                finally:
                    self._remove_old_states(keeps_replaced=is_new)
            self._next_pass_at = time.monotonic() + self._interval_s
        self.tried = state

    def _update_files(self, state: KeyState) -> None:
        directory = self._directory
        sources = self._sources_of(state)
        require_paths(sources)
        present = directory.inspect()
        files = present.intact
        if not (present.has_names(sources) and all(map(present.has, sources, sources.values()))):
            with directory.building(present) as new:
                self._fill(new, state, sources)
                if new.written or not present.has_names(sources):
                    if not self._keys.is_final():
                        raise _Superseded
                    self._check(new)
                    directory.switch_to(new, state.versions)
                    say(f"Switched to {counted(len(sources), 'file')}, {new.written} of them new.")
                    return
                files = new.files
        directory.relabel(files, state.versions)
        directory.repair_links()
        if self.tried is None or self._refused:
            say(f"{directory.path} is current, with {counted(len(sources), 'file')}.")

    def _sources_of(self, state: KeyState) -> dict[str, str]:
        """Return a text for each file that changes whenever its content may change."""
        sources = {name: f"{key.version} {key.key}" for name, key in state.keys.items()}
        for template in self._options.templates:
            if template.name in sources:
                raise StateRefused(f"both a key and a template make the file {template.name}")
            inputs = repr((template.text, sorted(state.keys.items())))
            sources[template.name] = hashlib.sha256(inputs.encode()).hexdigest()
        return sources

    def _fill(self, new: NewState, state: KeyState, sources: dict[str, str]) -> None:
        changed = [
            key for name, key in state.keys.items() if not new.shown.has(name, sources[name])
        ]
        with count_progress("reading", len(changed), is_shown=self.tried is None) as advance:
            for name, copy in self._keys.read_values(changed):
                new.add(name, sources[name], copy)
                advance()
        new.keep([name for name in state.keys if name not in new.files])
        for template in self._options.templates:
            render = partial(template.render, new.folder.read_bytes, state.keys)
            new.add(template.name, sources[template.name], render)
        new.keep_foreign_files()

    def _check(self, new: NewState) -> None:
        if problem := self._run(self._options.check, new.folder.path):
            raise StateRefused(f"the check {problem}")

    def _reload_if_due(self) -> None:
        directory = self._directory
        if not directory.is_reload_due:
            return
        reload = partial(self._run, self._options.reload, directory.path)
        if not (problem := reload()):
            directory.confirm()
            return
        if directory.switch_back():
            say("Switched back to the last good state.")
            if not reload():
                directory.confirm()
                self._interval_s = math.inf  # the old state loads, so the new one is at fault
        raise StateRefused(f"the reload {problem}")

    def _run(self, command: str | None, folder: Path) -> str:
        if command is None:
            return ""
        return run_hook(command.replace("{}", shlex.quote(str(folder))), self._options.timeout_s)

    def _remove_old_states(self, *, keeps_replaced: bool) -> None:
        try:
            self._directory.remove_old_states(keeps_replaced=keeps_replaced)
        except OSError as error:
            say(f"Warning: an old state cannot be removed: {error}")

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
            self._refused = shown(f"{cause}{error}")[:MESSAGE_CHARS_MAX]
            say(f"Refused: {self._refused}")
        else:
            self._refused = ""

    def _note_waiting(self, reason: str) -> None:
        if reason and not self._waiting:
            say(f"Waiting, and the files stay: {shown(reason)}")
        elif self._waiting and not reason:
            say("Changes arrive again.")
        self._waiting = shown(reason)[:MESSAGE_CHARS_MAX]
