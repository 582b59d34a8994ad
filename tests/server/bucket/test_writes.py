"""The bucket process passes a write on only with its objects, and holds a limited number."""

import threading
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio
from msgspec import structs

from kvp2p.core.data.operations import Ending, Operation, Outcome, Put, refused, unknown
from kvp2p.core.data.row import ValueObject
from kvp2p.core.errors import BucketError, StoreCorrupt
from kvp2p.core.ids import FIRST_EPOCH
from kvp2p.runtime.objects.bucket_values import UploadedObject, chunks_of_put
from kvp2p.server.bucket.writes import BucketWrites
from tests.core.harness import SPACE
from tests.waiting import WAIT_S, until

PUT = Put(SPACE, b"key", bytes(2_000), to_bucket=True)


class Surroundings:
    """A node process and a bucket."""

    def __init__(self, nursery: trio.Nursery, outcome: Outcome = Outcome(Ending.ACKED)) -> None:  # noqa: B008
        self.submitted: list[tuple[Operation, ...]] = []
        self.deleted: list[str] = []
        self.errors: dict[bytes, Exception] = {}
        self.answers = threading.Event()
        self.answers.set()
        self._outcome = outcome
        self.writes = BucketWrites(nursery, cast("Any", self), cast("Any", self), time.time)

    def upload(self, put: Put, _clock_ms: int, _deadline: float) -> UploadedObject:
        self.answers.wait(WAIT_S)
        if put.key in self.errors:
            raise self.errors[put.key]
        bucket: Any = SimpleNamespace(delete=self.deleted.extend)
        stored = ValueObject(chunks_of_put(put), FIRST_EPOCH, bytes(16), bytes(32))
        return UploadedObject(bucket, put.key.decode(), stored)

    def submit_nowait(
        self,
        operations: tuple[Operation, ...],
        _: int,
        end: Callable[[Outcome], None],
        **__: object,
    ) -> None:
        self.submitted.append(operations)
        end(self._outcome)

    async def write(self, *operations: Put, seconds: float = WAIT_S) -> Outcome:
        return await self.writes.write(operations, time.monotonic_ns() + int(seconds * 1e9))


@pytest.mark.parametrize(
    ("outcome", "deleted"),
    [(Outcome(Ending.ACKED), []), (unknown("lost"), []), (refused("no_leader", ""), ["key"])],
)
async def test_object_is_removed_only_if_its_write_was_refused(
    outcome: Outcome, deleted: list[str]
) -> None:
    async with trio.open_nursery() as nursery:
        around = Surroundings(nursery, outcome)
        assert await around.write(PUT) == outcome
    assert (around.deleted, len(around.submitted)) == (deleted, 1)


@pytest.mark.parametrize(
    ("error", "code"),
    [(BucketError("gone"), "bucket_unavailable"), (StoreCorrupt(), "unavailable")],
)
async def test_write_is_not_sent_if_one_of_its_uploads_fails(error: Exception, code: str) -> None:
    async with trio.open_nursery() as nursery:
        around = Surroundings(nursery)
        around.errors[b"other"] = error
        outcome = await around.write(PUT, structs.replace(PUT, key=b"other"))
    assert (outcome.ending, outcome.code, around.submitted) == (Ending.REFUSED, code, [])


async def test_upload_that_ends_after_the_deadline_is_not_committed() -> None:
    async with trio.open_nursery() as nursery:
        around = Surroundings(nursery)
        around.answers.clear()
        outcome = await around.write(PUT, seconds=1.05)
        around.answers.set()
    assert (outcome.code, around.submitted) == ("bucket_unavailable", [])


@pytest.mark.parametrize(
    ("limit", "size"), [("BUCKET_WRITES_MAX", 2), ("BUCKET_WRITE_BYTES_MAX", 5_000)]
)
async def test_writes_that_wait_for_the_bucket_are_limited(
    monkeypatch: pytest.MonkeyPatch, limit: str, size: int
) -> None:
    monkeypatch.setattr(f"kvp2p.server.bucket.writes.{limit}", size)
    async with trio.open_nursery() as nursery:
        around = Surroundings(nursery)
        around.answers.clear()
        for _ in range(2):
            nursery.start_soon(around.write, PUT)
        await until(lambda: around.writes.open_writes == 2)
        assert (await around.write(PUT)).code == "overloaded"
        around.answers.set()
    assert len(around.submitted) == 2
