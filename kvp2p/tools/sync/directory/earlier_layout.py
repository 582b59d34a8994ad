"""Converts the directory of a `kvp2p sync` before release 0.3.0, which had this layout:

    nginx.conf -> .kvp2p/current/nginx.conf
    .kvp2p/current -> state-ID
    .kvp2p/state-ID/                      the files
    .kvp2p/private/state-ID.json          their manifest
    .kvp2p/private/good, reload-due       a reload has succeeded once; one is due

Keeps true: each path shows the same file at each moment, and a crash only repeats the conversion.
"""

import shutil
from collections.abc import Callable

import msgspec

from kvp2p.tools.sync.directory.layout import FileChange, lock, own_folder
from kvp2p.tools.sync.directory.linked_files import LinkedFiles
from kvp2p.tools.sync.directory.open_folder import OpenFolder
from kvp2p.tools.sync.directory.records import DirectoryRecord, StateManifest
from kvp2p.tools.sync.safe_names import CURRENT_FOLDER


def convert_earlier_layout(
    layout: LinkedFiles, folder_mode: int, store: Callable[[DirectoryRecord], None]
) -> None:
    """Do nothing if the directory has another layout. Raises OSError and StateRefused."""
    if not layout.top.status(f"{CURRENT_FOLDER}/private"):
        return
    with (
        own_folder(layout.top, CURRENT_FOLDER, 0o755) as states,
        own_folder(states, "private", 0o700) as private,
        private.open_file("lock", "ab") as lock_file,
    ):
        lock(lock_file.fileno())
        manifests = {
            state: _manifest_of(private, state)
            for state in states.names()
            if state.startswith("state-")
        }
        if (current := states.target("current")) in manifests:
            manifest = manifests[current]
            store(
                DirectoryRecord(
                    manifest=manifest,
                    is_reload_due=bool(private.status("reload-due")),
                    has_loaded=bool(private.target("good")),
                )
            )
            folders = set(manifest.folders if manifest else ())
            with states.inner(current) as old:
                change = FileChange(
                    written={}, removed=(), folders=folders, folder_mode=folder_mode
                )
                layout.show_from(old, change)
        layout.tidy(())
        for state, manifest in manifests.items():
            if private.status(f"{state}.json"):
                layout.remove_state(states, state, manifest.files if manifest else ())
            else:  # it was never shown
                shutil.rmtree(state, dir_fd=states.descriptor)
        shutil.rmtree("private", dir_fd=states.descriptor)


def _manifest_of(private: OpenFolder, state: str) -> StateManifest | None:
    try:
        return msgspec.json.decode(private.read_bytes(f"{state}.json"), type=StateManifest)
    except FileNotFoundError, ValueError:
        return None
