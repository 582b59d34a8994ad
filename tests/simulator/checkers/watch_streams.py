"""The events of each watcher, split at its resets. The checkers of watches use them.

Decides: what a *stream* is: all that one watcher got between two resets, from any number of nodes.
In and out: a history in; streams and counts out, in linear time.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from tests.simulator.checkers.violations import Key, show_key, show_time
from tests.simulator.history import Record, Watched, WatchEvent, WatchFinished, WatchOpened


@dataclass(slots=True)
class Stream:
    """The groups of events that a watcher got between two resets, without the resets.

    `opened` is the watcher's last connection. Only the last stream of a watcher can be `finished`.
    """

    opened: WatchOpened
    groups: list[Watched] = field(default_factory=list)
    finished: WatchFinished | None = None

    def events(self) -> Iterator[tuple[Watched, WatchEvent]]:
        """Iterate over the events that have a key, each with its group."""
        return ((group, event) for group in self.groups for event in group.events if event.key)

    def changes(self) -> Iterator[tuple[Watched, WatchEvent]]:
        """Iterate over the events that report a write: no first state, and no `expired`."""
        return (
            (group, event)
            for group, event in self.events()
            if group.has_position and event.kind != "expired"
        )

    def key_of(self, event: WatchEvent) -> Key:
        """Return the namespace and key of an event."""
        return self.opened.namespace, event.key

    def has_key(self, key: Key) -> bool:
        """Return whether the watcher watches a key."""
        return key[0] == self.opened.namespace and key[1].startswith(self.opened.prefix)

    def is_after_start(self, at_ns: int) -> bool:
        """Return whether a node had certainly begun this stream before a time."""
        return bool(self.groups) and self.groups[0].at_ns < at_ns

    def show(self, group: Watched, event: WatchEvent) -> str:
        """Return the text that names an event in a violation."""
        return (
            f"watcher {group.watcher} got `{event.kind}` for {show_key(self.key_of(event))} with "
            f"version {event.version} at {show_time(group.at_ns)}"
        )


def streams_of(history: Sequence[Record]) -> list[Stream]:
    """Return the streams of all watchers."""
    ended: list[Stream] = []
    current: dict[int, Stream] = {}
    for record in history:
        if isinstance(record, WatchOpened):
            current.setdefault(record.watcher, Stream(record)).opened = record
        elif isinstance(record, WatchFinished):
            current[record.watcher].finished = record
        elif isinstance(record, Watched) and record.events[0].kind == "reset":
            ended.append(current[record.watcher])
            current[record.watcher] = Stream(ended[-1].opened)
        elif isinstance(record, Watched):
            current[record.watcher].groups.append(record)
    return [*ended, *current.values()]


def count_watching(history: Sequence[Record]) -> Counter[str]:
    """Return what the watchers of a history have done, in numbers.

    events                    all events that have a key
    changes                   those after the first state
    skipped, expired          those of these kinds
    groups                    groups of several events
    resumes                   connections that went on from a position, without a reset
    resumes at another node   those of them whose position was from another node
    resets                    resets of watchers that had a position
    restarts                  resets of watchers that lost their connection during the first state
    finished                  watchers that have caught up at the end
    """
    counts: Counter[str] = Counter()
    opened: dict[int, WatchOpened] = {}
    last: dict[int, tuple[Watched, WatchOpened]] = {}  # the last group, and its connection
    for record in history:
        if isinstance(record, WatchOpened):
            opened[record.watcher] = record
        elif isinstance(record, WatchFinished):
            counts["finished"] += 1
        elif isinstance(record, Watched):
            connection = opened[record.watcher]
            before, source = last.get(record.watcher, (None, connection))
            last[record.watcher] = record, connection
            had_position = before is not None and before.has_position
            if record.events[0].kind == "reset":
                counts["resets" if had_position else "restarts"] += 1
            elif had_position and source is not connection:
                counts["resumes"] += 1
                counts["resumes at another node"] += source.node != connection.node
            kinds = [event.kind for event in record.events if event.key]
            counts["events"] += len(kinds)
            counts["changes"] += len(kinds) * record.has_position
            counts["groups"] += len(kinds) > 1
            counts.update(kind for kind in kinds if kind in ("skipped", "expired"))
    return counts


def describe_watching(counted: Mapping[str, int]) -> str:
    """Return the result of `count_watching` as text."""
    counts = Counter(counted)
    return (
        f"{counts['events']} events, {counts['skipped']} skipped, {counts['expired']} expired, "
        f"{counts['groups']} groups; {counts['resumes']} resumes, "
        f"{counts['resumes at another node']} at another node; {counts['resets']} resets, and "
        f"{counts['restarts']} after a break in the first state"
    )
