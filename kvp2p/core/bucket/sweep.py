"""Removes unused objects from the bucket by mark and sweep, with a grace period.

When a key is overwritten or deleted, its object stays in the bucket, because the history, a backup
or the archive may still name it. So the leader regularly scans all rows, and marks their objects in
a Bloom filter. It then lists the bucket, and stores the ids of the unmarked objects there, in lists
under `unused/`. A later sweep deletes these objects, once their list is older than the grace
period. `DESIGN.md` has the steps. A sweep may end at any of them; the next one begins anew.

Keeps true
* An upload whose write is still on its way has no row yet, and must not be deleted. So a sweep
  first commits a *cutoff* time, and only older objects can count as unused. From then on, the
  leader refuses new rows that name such an object [B2].
* The grace period of a list begins after the scan that has filled it, so it is never too short. Its
  objects are deleted only after a committed decision, and only if one more scan finds no row for
  them [B3].
* Another epoch may still need its objects. So a sweep writes and deletes only in the folder of its
  own epoch [B4].
* The name of a list is committed before the list is stored. So an unknown list shows that a copy of
  this cluster uses the same folder. Each would delete the other's objects, so all sweeps stop [B9].

In and out: a task of `housekeeping.py`.
Source: Bloom, *Space/time trade-offs in hash coding with allowable errors* (1970).
"""

import re
from collections import Counter
from collections.abc import Iterable
from itertools import islice
from typing import Any, Final

from xxhash import xxh3_128_intdigest

from kvp2p.core.archive.objects import FolderListing
from kvp2p.core.archive.uploader import DeleteObjects, ListFolder
from kvp2p.core.bucket.housekeeping_state import (
    GetList,
    HousekeepingAction,
    HousekeepingState,
    HousekeepingTask,
    PutList,
    WorkStopped,
)
from kvp2p.core.data.bucket_row import BucketProgress, epoch_folder, object_name
from kvp2p.core.data.log_entry import KeyedRow
from kvp2p.core.data.row import is_object, object_uploaded_ms, row_object_id
from kvp2p.core.ids import version_ms
from kvp2p.core.member.events import Notice

_TASK: Final = "the sweep"
_SWEEPS_PER_GRACE_PERIOD: Final = 30  # so the row knows about as many names of lists
_FOLDER: Final = re.compile(r".*/objects/[0-9a-f]{7}/")
_OBJECT: Final = re.compile(r".*/objects/([0-9a-f]{7})/(\1[0-9a-f]{25})")
_LIST: Final = re.compile(r".*/([0-9a-f]{12}-[0-9a-f]{16})-\d+")
_CONFLICT: Final = f"{'f' * 12}-{'f' * 16}-0"  # a list that no row knows
_COUNTS: Final = ("objects", "stored_bytes", "unused_objects", "unused_bytes")
_CLONED: Final = (
    "a copy of a data directory uses the same folder, so nothing is removed. Stop that copy, or "
    "replace it by `kvp2p restore`. Then delete {folder} in the bucket"
)


class _IdFilter:
    """A Bloom filter of ids. It has 0.4 % false positives, and the seed decides which."""

    def __init__(self, ids_max: int, seed: bytes) -> None:
        self._bytes = bytearray(max(4 * ids_max, 64 * 1024))
        self._seed = int.from_bytes(seed, "big")

    def _bits(self, object_id: bytes) -> tuple[int, int]:
        size = 8 * len(self._bytes)
        return divmod(xxh3_128_intdigest(object_id, self._seed) % (size * size), size)

    def update(self, ids: Iterable[bytes]) -> None:
        for object_id in ids:
            for bit in self._bits(object_id):
                self._bytes[bit >> 3] |= 1 << (bit & 7)

    def __contains__(self, object_id: bytes) -> bool:
        first, second = self._bits(object_id)
        return bool(
            self._bytes[first >> 3] >> (first & 7) & self._bytes[second >> 3] >> (second & 7) & 1
        )


def grace_period_ms_of(state: HousekeepingState) -> int:
    """Return for how long an object stays after the last row has named it."""
    return 1_000 * state.bucket.keep_s + state.settings.history_ms


def sweep_regularly(state: HousekeepingState) -> HousekeepingTask[None]:
    """Sweep whenever that is due. Repeat a sweep that has stopped."""
    settings = state.settings
    pause_ms = 0
    while True:
        every_ms = max(grace_period_ms_of(state) // _SWEEPS_PER_GRACE_PERIOD, settings.sweep_ms_min)
        due_ms = state.progress.last_sweep_ms + min(every_ms, settings.sweep_ms_max)
        if state.progress.swept_ms and state.counted_ms < due_ms:
            yield None
            continue
        try:
            yield from _Sweep(state).run()
        except WorkStopped as stop:
            state.report(_TASK, str(stop))
            pause_ms = state.longer(pause_ms)
        else:
            pause_ms = 0
        yield from state.sleep(pause_ms)


def _time_of(list_name: str) -> int:
    return int(list_name[:12], 16)


class _Sweep:
    def __init__(self, state: HousekeepingState) -> None:
        self._state = state
        self._folder = epoch_folder(state.txn.identity.cluster, state.txn.epoch.id)
        self._unused = f"{self._folder}unused/"
        self._list_name = ""  # of the lists of this sweep, once the row knows it
        self._list_count = 0

    def run(self) -> HousekeepingTask[None]:
        state = self._state
        # The listing comes before the commit. So the row knows every list of an earlier leader.
        listing: FolderListing = yield from self._request(ListFolder(self._unused))
        lists = {name: found[1] for name in listing.sizes if (found := _LIST.fullmatch(name))}
        cutoff_ms = version_ms(state.txn.position) - state.settings.upload_ms
        progress = yield from state.commit(lambda _: {}, cutoff_ms)
        unknown = set(lists.values()).difference(progress.lists)
        if any(_time_of(list_name) > progress.removed_ms for list_name in unknown):
            yield from self._request(PutList(self._unused + _CONFLICT, []))  # the copy stops, too
            raise WorkStopped(_CLONED.format(folder=self._unused))

        row_count = sum(totals.live for _, totals in state.txn.all_totals())
        named = _IdFilter(row_count, state.random.randbytes(8))

        def mark(rows: list[KeyedRow]) -> HousekeepingTask[None]:
            named.update([row_object_id(row) for _, _, row in rows if is_object(row)])
            yield from ()

        yield from state.scan(mark)
        due = yield from self._decide()
        listed = _IdFilter(len(lists) * state.settings.list_ids_max, state.random.randbytes(8))
        for name, list_name in sorted(lists.items()):
            # An unknown list was stored late, after its removal. Delete it, but not its objects.
            ids = [] if list_name in unknown else (yield from self._request(GetList(name)))
            if list_name in due or list_name in unknown:
                yield from self._remove([object_id for object_id in ids if object_id not in named])
                yield from self._request(DeleteObjects([name]))
            else:
                listed.update(ids)
        counts = yield from self._list_unused(cutoff_ms, named, listed)

        def ended(progress: BucketProgress) -> dict[str, Any]:
            kept = tuple(list_name for list_name in progress.lists if list_name not in due)
            times = {"swept_ms": version_ms(state.txn.position), "last_sweep_ms": state.counted_ms}
            return {**{name: counts[name] for name in _COUNTS}, **times, "lists": kept}

        state.report(_TASK, "")
        yield from state.commit(ended)

    def _decide(self) -> HousekeepingTask[set[str]]:
        """Commit the removal of the lists whose grace period is over. Return their names."""
        state = self._state

        def old(progress: BucketProgress) -> list[str]:
            latest_ms = progress.counted_ms - grace_period_ms_of(state)
            return [list_name for list_name in progress.lists if _time_of(list_name) <= latest_ms]

        def decided(progress: BucketProgress) -> dict[str, Any]:
            return {"removed_ms": max([progress.removed_ms, *map(_time_of, old(progress))])}

        if not old(state.progress):
            return set()
        progress = yield from state.commit(decided)
        # The grace period may have grown since an earlier decision. So look at it again.
        return {
            list_name for list_name in old(progress) if _time_of(list_name) <= progress.removed_ms
        }

    def _remove(self, ids: list[bytes]) -> HousekeepingTask[None]:
        if ids:
            txn = self._state.txn
            names = [
                object_name(txn.identity.cluster, txn.epoch.id, object_id) for object_id in ids
            ]
            yield from self._request(DeleteObjects(names))
            self._state.notices.append(Notice("objects_removed", "info", {"count": len(ids)}))

    def _list_unused(
        self, cutoff_ms: int, named: _IdFilter, listed: _IdFilter
    ) -> HousekeepingTask[Counter[str]]:
        """Count all objects. Add the unused ones that no list has yet to new lists."""
        state = self._state
        settings = self._state.settings
        counts = Counter[str]()
        new = []
        # With a long grace period, not each sweep writes lists. So the row stays small.
        latest_ms = state.counted_ms - grace_period_ms_of(state) // _SWEEPS_PER_GRACE_PERIOD
        may_list = all(_time_of(list_name) <= latest_ms for list_name in state.progress.lists)
        listing: FolderListing = yield from self._request(ListFolder(f"{self._folder}objects/"))
        for folder in filter(_FOLDER.fullmatch, listing.folders):
            sizes = iter((yield from self._request(ListFolder(folder))).sizes.items())
            while part := list(islice(sizes, settings.slice_items)):
                for name, size in part:
                    if (found := _OBJECT.fullmatch(name)) is None:
                        continue
                    object_id = bytes.fromhex(found[2])
                    counts["objects"] += 1
                    counts["stored_bytes"] += size
                    if object_uploaded_ms(object_id) < cutoff_ms and object_id not in named:
                        counts["unused_objects"] += 1
                        counts["unused_bytes"] += size
                        new += [object_id] if may_list and object_id not in listed else []
                    if len(new) == settings.list_ids_max:
                        yield from self._put_list(new)
                        new = []
                yield []
        if new:
            yield from self._put_list(new)
        return counts

    def _put_list(self, ids: list[bytes]) -> HousekeepingTask[None]:
        """Store a list.

        First commit the name that the lists of this sweep share. A list with an unknown name would
        look like the work of a copied cluster, and stop all sweeps [B9].
        """
        if not self._list_name:
            random = self._state.random.randbytes(8).hex()

            def with_name(progress: BucketProgress) -> dict[str, Any]:
                others = [
                    list_name for list_name in progress.lists if not list_name.endswith(random)
                ]
                return {"lists": (*others, f"{progress.counted_ms:012x}-{random}")}

            self._list_name = (yield from self._state.commit(with_name)).lists[-1]
        self._list_count += 1
        yield from self._request(
            PutList(f"{self._unused}{self._list_name}-{self._list_count}", ids)
        )

    def _request(self, action: HousekeepingAction) -> HousekeepingTask[Any]:
        return self._state.request(_TASK, action)
