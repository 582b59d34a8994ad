"""The report lists the pairs that never had an effect in the same run."""

from tests.simulator.pairs import describe_pairs


def test_report_lists_the_pairs_that_never_met() -> None:
    runs = [{"archive", "cut"}, {"cut", "edges", "pause"}]
    assert describe_pairs(["archive", "cut", "edges", "pause", "wipe"], runs) == [
        "4 met, 6 never met, 0 cannot meet",
        "without any effect: wipe",
        "archive never met edges, pause",
    ]


def test_pair_that_cannot_meet_is_only_counted() -> None:
    lines = describe_pairs([], [{"cut"}, {"pause"}], lambda _first, _second: False)
    assert lines == ["0 met, 0 never met, 1 cannot meet"]
