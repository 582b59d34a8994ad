"""Planted bugs of the archive. Each changes what an archiver sends, or what it is told."""

from collections.abc import Callable
from dataclasses import replace

from msgspec import structs

from kvp2p.core.archive.objects import Segment, objects_in
from kvp2p.core.archive.uploader import BucketAction, DeleteObjects, PutObject
from kvp2p.core.errors import BucketError
from tests.simulator.features.archive.hosts import ArchiverHost, Result

Answer = Callable[[Result], None]


class NameRepeated(ArchiverHost):
    """A PUT that has failed is sent again under the same name [A1]."""

    def request(self, action: BucketAction, answer: Answer) -> None:
        def retry(result: Result) -> None:
            if isinstance(result, BucketError):
                ArchiverHost.request(self, action, answer)
            else:
                answer(result)

        super().request(action, retry)


class _ChangesSegments(ArchiverHost):
    def request(self, action: BucketAction, answer: Answer) -> None:
        if isinstance(action, PutObject) and isinstance(action.content, Segment):
            action = action._replace(content=self.changed(action.content))
        super().request(action, answer)

    def changed(self, segment: Segment) -> Segment:
        return segment


class ChunkLeftOut(_ChangesSegments):
    """A segment lacks the first half of its chunks [A4]."""

    def changed(self, segment: Segment) -> Segment:
        return structs.replace(segment, chunks=segment.chunks[len(segment.chunks) // 2 :])


class NewestRowUploaded(_ChangesSegments):
    """A segment has the newest row of a key at each of its positions [A7]."""

    def changed(self, segment: Segment) -> Segment:
        newest = {
            (namespace, key): (namespace, key, row)
            for entry in segment.entries
            for namespace, key, row in entry.rows
        }
        entries = [
            structs.replace(
                entry, rows=tuple(newest[namespace, key] for namespace, key, _ in entry.rows)
            )
            for entry in segment.entries
        ]
        return structs.replace(segment, entries=entries)


class FailureIgnored(ArchiverHost):
    """A PUT that has failed counts as stored [A4]."""

    def request(self, action: BucketAction, answer: Answer) -> None:
        is_put = isinstance(action, PutObject)
        super().request(action, lambda result: answer(1 if is_put else result))


class FloorLogRemoved(ArchiverHost):
    """Retention also removes the first segment that the oldest snapshot needs [A4]."""

    def request(self, action: BucketAction, answer: Answer) -> None:
        if isinstance(action, DeleteObjects) and "/log/" in action.names[0]:
            listed = objects_in(self.bucket.list(action.names[0].rpartition("/")[0] + "/"))
            action = DeleteObjects([stored.name for stored in listed[: len(action.names) + 2]])
        super().request(action, answer)


class RetentionShortened(ArchiverHost):
    """Retention removes snapshots two seconds before their time [A6]."""

    def _tick(self) -> None:
        self.settings = replace(self.settings, removal_delay_ms=-2_000)
        super()._tick()
