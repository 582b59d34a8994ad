"""Entries and the tail, compared with a plain list of positions."""

from hypothesis import given
from hypothesis import strategies as st

from kvp2p.core.data.log_entry import LogEntry, Tail
from kvp2p.core.data.row import row_version
from kvp2p.core.ids import VERSION_ZERO, Version, version_stamp
from tests.core.harness import log_entry, version


def stamps_of(tail: Tail) -> list[int]:
    return [stamp for entry in tail.entries for stamp, _ in entry.positions]


def tail_of(*entries: LogEntry) -> Tail:
    tail = Tail()
    for entry in entries:
        tail = tail.appended(entry)
    return tail


@st.composite
def logs(draw: st.DrawFn) -> list[list[LogEntry]]:
    """Draw the logs of several leaders. Each begins with a part of an earlier one."""
    drawn: list[list[LogEntry]] = [[]]
    for term in range(1, draw(st.integers(2, 5))):
        earlier = draw(st.sampled_from(drawn))
        log = earlier[: draw(st.integers(0, len(earlier)))]
        for size in draw(st.lists(st.integers(1, 3), min_size=1, max_size=3)):
            after = log[-1].position if log else VERSION_ZERO
            first = version_stamp(after) + 1
            log.append(log_entry(after, *range(first, first + size), term=term))
        drawn.append(log)
    return drawn[1:]


def positions_of(log: list[LogEntry]) -> list[Version]:
    return [row_version(row) for entry in log for _, _, row in entry.rows]


@given(logs(), st.data())
def test_tail_is_always_the_beginning_of_a_leaders_log(
    drawn: list[list[LogEntry]], data: st.DataObject
) -> None:
    tail = Tail()
    for entry in data.draw(st.lists(st.sampled_from([entry for log in drawn for entry in log]))):
        before, tail = tail, tail.appended(entry)
        assert any(list(tail.entries) == log[: len(tail.entries)] for log in drawn)
        assert tail.has(entry.position) == before.has(entry.after)
        assert tail.size == sum(entry.size() for entry in tail.entries)
        assert tail is before or not before.has(entry.position), "a repeated entry drops nothing"


@given(logs(), st.data())
def test_committed_position_keeps_exactly_the_tail_that_follows_it(
    drawn: list[list[LogEntry]], data: st.DataObject
) -> None:
    own, other = (data.draw(st.sampled_from(drawn)) for _ in range(2))
    committed = data.draw(st.sampled_from(positions_of(other)))
    tail = tail_of(*own).advanced(committed)
    rest = [entry for entry in own if entry.position > committed and committed in positions_of(own)]
    assert tail == Tail(committed, tuple(rest), sum(entry.size() for entry in rest))


@given(logs(), st.data())
def test_only_entries_of_the_committed_log_count_as_committed(
    drawn: list[list[LogEntry]], data: st.DataObject
) -> None:
    own, other = (data.draw(st.sampled_from(drawn)) for _ in range(2))
    committed = data.draw(st.sampled_from(positions_of(other)))
    end = next(entry.position for entry in other if entry.position >= committed)
    upto = tail_of(*own).committed_upto(committed)
    assert upto in (VERSION_ZERO, *positions_of(other))
    assert upto == end if committed in positions_of(own) else upto < committed


def test_entry_continues_only_its_own_positions() -> None:
    entry = log_entry(version(2), 4, 6, 8, term=2)
    versions = [version(stamp, term) for term in (1, 2, 3) for stamp in range(1, 10)]
    assert list(filter(entry.continues, versions)) == [version(2), version(4, 2), version(6, 2)]


def test_entry_that_the_store_has_in_part_begins_the_tail() -> None:
    assert stamps_of(Tail(version(2)).appended(log_entry(0, 1, 2, 3))) == [1, 2, 3]
    for entry in (log_entry(0, 1), log_entry(version(1), 3, term=2), log_entry(3, 4)):
        assert Tail(version(2)).appended(entry) == Tail(version(2))


def test_entry_of_a_later_leader_replaces_the_entries_that_went_another_way() -> None:
    tail = tail_of(log_entry(0, 1), log_entry(1, 2), log_entry(2, 3))
    assert tail.appended(log_entry(0, 1)) is tail
    assert stamps_of(tail.appended(log_entry(version(1), 7, term=2))) == [1, 7]
    assert tail.committed_upto(version(7, term=2)) == VERSION_ZERO
