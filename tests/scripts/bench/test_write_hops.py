"""How long each hop of a write takes. This is computed from marks, the recorded times of events in
nodes, which are written by hand here.
"""

import pytest

from kvp2p.core.limits import WRITE_DEADLINE_MS
from scripts.programs.bench.write_hops import (
    MS,
    TO_A_PEER,
    TO_THE_CLIENT,
    NodeMarks,
    Trace,
    digest_gaps_ms,
    hops_ms,
    stored_everywhere_ms,
)

EARLIER, VERSION, LATER = (f"00000001{stamp:016x}{'aa' * 8}" for stamp in (6, 7, 9))
NODE_IDS = {"n1": "01" * 16, "n2": "02" * 16, "n3": "03" * 16}
# The times at which the hops of the write begin and end. The first hop takes 1 ms, and each further
# one takes 1 ms more than the one before it.
SENT, GATEWAY, TAKEN, FORWARDED, FORMED, JUDGED, COMMITTED, SYNCED, ANSWERED, REPLIED, ACKED = (
    at * MS for at in (0, 1, 3, 6, 10, 15, 21, 28, 36, 45, 55)
)
Marks = dict[str, list[tuple[str | int, ...]]]


def marks_of_a_write() -> Marks:
    """Return the marks of one write, among the marks of other writes. A client has sent this write
    to n2 while n1 leads.
    """
    return {
        "n1": [
            # A write that n3 has forwarded. It happens to have the same request number.
            ("forward", FORWARDED - MS, NODE_IDS["n3"], 5),
            ("forward", FORWARDED, NODE_IDS["n2"], 5),
            ("judged", 7 * MS, EARLIER, 6 * MS),
            ("stored", 9 * MS, EARLIER, 8 * MS),
            ("judged", JUDGED, VERSION, FORMED),
            ("stored", SYNCED, VERSION, COMMITTED),
            ("stored", 90 * MS, LATER, 80 * MS),
            ("digest", 1, NODE_IDS["n2"], 0),
        ],
        "n2": [
            ("write", TAKEN, 5, GATEWAY + WRITE_DEADLINE_MS * MS),
            ("outcome", ANSWERED, 5),
            ("reply", REPLIED, 5, VERSION),
            ("reply", 70 * MS, 9, VERSION),  # the reply to a reader that waited for this version
        ],
        "n3": [
            ("entry", 9 * MS, EARLIER),
            # This entry has several positions. One of them is that of the write.
            ("entry", JUDGED + 2 * MS, LATER),
            ("entry", JUDGED + 30 * MS, VERSION),  # a pull brings the write once more
            ("stored", JUDGED + 5 * MS, LATER, JUDGED + 3 * MS),
        ],
    }


def hops_of(marks: Marks, *, seen_ns: int) -> dict[str, list[float]]:
    trace = Trace("n2", VERSION, SENT, ACKED, {"n1": ACKED + MS, "n3": seen_ns})
    node_marks = {name: NodeMarks(found) for name, found in marks.items()}
    return hops_ms([trace], node_marks, "n1", NODE_IDS)


def test_hops_add_up_to_the_time_that_the_client_waited() -> None:
    hops = hops_of(marks_of_a_write(), seen_ns=ACKED + 4 * MS)
    assert [hops[name] for name in TO_THE_CLIENT] == [[float(ms)] for ms in range(1, 11)]
    assert sum(hops[name][0] for name in TO_THE_CLIENT) == (ACKED - SENT) / MS
    # The peer stored the write before the client got its acknowledgement. In this case the last hop
    # begins with the acknowledgement.
    assert [hops[name] for name in TO_A_PEER] == [[2.0], [3.0], [4.0]]


def test_put_that_was_merged_with_later_ones_has_the_hops_of_their_request() -> None:
    marks = marks_of_a_write()
    marks["n2"][2] = ("reply", REPLIED, 5, LATER)
    assert hops_of(marks, seen_ns=ACKED) == hops_of(marks_of_a_write(), seen_ns=ACKED)


def test_read_hop_begins_when_the_peer_has_stored_the_write() -> None:
    marks = marks_of_a_write()
    marks["n3"][3] = ("stored", ACKED + 10 * MS, LATER, SYNCED + 3 * MS)
    assert hops_of(marks, seen_ns=ACKED + 11 * MS)[TO_A_PEER[2]] == [1.0]


@pytest.mark.parametrize(("node", "index"), [("n1", 1), ("n2", 0), ("n2", 1)])
def test_write_that_lacks_a_mark_counts_in_no_hop(node: str, index: int) -> None:
    marks = marks_of_a_write()
    del marks[node][index]
    assert not any(hops_of(marks, seen_ns=ACKED).values())
    assert not any(hops_of({**marks, "n1": []}, seen_ns=ACKED).values())
    assert not any(hops_of({**marks, "n2": []}, seen_ns=ACKED).values())


def test_missing_marks_of_a_peer_do_not_affect_the_hops_to_the_client() -> None:
    hops = hops_of({**marks_of_a_write(), "n3": []}, seen_ns=ACKED)
    assert all(hops[name] for name in TO_THE_CLIENT)
    assert not any(hops[name] for name in TO_A_PEER)


def test_write_is_stored_everywhere_when_the_last_node_has_it() -> None:
    marks = marks_of_a_write()
    # n2 stored the write together with later ones, so its mark has the last of their positions.
    marks["n2"].append(("stored", SYNCED + 40 * MS, LATER, SYNCED))
    node_marks = {name: NodeMarks(found) for name, found in marks.items()}
    trace = Trace("n2", VERSION, SENT, ACKED)
    assert stored_everywhere_ms([trace], node_marks) == [(SYNCED + 40 * MS - SENT) / MS]
    assert stored_everywhere_ms([trace], {**node_marks, "n4": NodeMarks([])}) == []


def test_digest_gaps_are_counted_for_each_pair_of_nodes() -> None:
    digests = [
        ("digest", at * MS, peer, 0)
        for at, peer in ((1, "a"), (2, "b"), (251, "a"), (292, "b"), (501, "a"))
    ]
    assert digest_gaps_ms([digests, [("entry", 3 * MS, VERSION), ("digest", 9 * MS, "a", 0)]]) == [
        250.0,
        290.0,
        250.0,
    ]
