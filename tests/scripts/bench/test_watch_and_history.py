"""The figures `watch` and `history` of `scripts/bench`, and how the first one checks its events."""

import pytest

from scripts.programs.bench.effort import Effort
from scripts.programs.bench.figures import history, watch
from scripts.programs.bench.results import CannotMeasure
from scripts.programs.bench.watch_client import Recording, last_arrivals


def event(number: int) -> bytes:
    return b'event: put\ndata: {"key":"k","size":3,"value":"%d  "}\nid: abc\n\n' % number


def recording(*pieces: tuple[float, bytes]) -> Recording:
    recorded = Recording()
    for at, piece in pieces:
        recorded.times.append(at)
        recorded.pieces.append(piece)
    return recorded


def test_write_has_arrived_when_its_last_watcher_has_its_last_byte() -> None:
    early = recording((1, event(0)), (6, event(1)))
    late = recording((2, event(0)[:-1]), (3, b"\n" + event(1)), (9, b"event: heartbeat\n"))
    assert last_arrivals([(early, range(2)), (late, range(2))]) == {0: 3, 1: 6}


@pytest.mark.parametrize("numbers", [(0, 2), (0, 1), (0, 2, 1), (0, 1, 1, 2)])
def test_missing_repeated_or_reordered_event_fails_the_measurement(
    numbers: tuple[int, ...],
) -> None:
    wrong = recording((1, b"".join(map(event, numbers))))
    with pytest.raises(CannotMeasure, match="a watcher got the writes"):
        last_arrivals([(wrong, range(3))])


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.deadline_s(300)
def test_watch_is_measured_with_shared_and_own_prefixes_and_with_blocked_watchers() -> None:
    figure = watch.measure(Effort(seconds=0.3, repetitions=1, is_quick=True), watchers=100)
    alone, *with_watchers, shared, apart, blocked = figure.rows
    assert alone.cells["get_p50_ms"].median > 0
    assert len(with_watchers) == 3
    for row in with_watchers:
        assert 0 < row.cells["p50_ms"].median <= row.cells["p99_ms"].median
        assert row.budgets[0].limit == 100
    assert 0 < shared.cells["memory_kb"].median < 100
    assert 0 < apart.cells["memory_kb"].median < 100
    # The gateway holds unsent events only if the buffers of these watchers are really full.
    assert blocked.cells["memory_kb"].median > shared.cells["memory_kb"].median


@pytest.mark.slow
@pytest.mark.exhaustive
@pytest.mark.deadline_s(300)
def test_history_is_measured_while_it_grows_and_when_it_is_full() -> None:
    figure = history.measure(Effort(seconds=0.1, repetitions=1, is_quick=True))
    *speeds, hot, many = figure.rows
    assert len(speeds) == 6
    assert all(row.cells["ratio"].median > 0 for row in speeds)
    for row in (hot, many):
        assert 0.9 < row.cells["kept_versions"].median * history.VERSION_BYTES / (1 << 20) <= 1
        # The two files also differ in their free pages, by chance.
        assert row.cells["disk_bytes"].median > history.VERSION_BYTES / 2
