"""Bad and harmless histories of reads: sessions, listings and expiry."""

from dataclasses import replace

from tests.simulator.checkers.cursor_listings import (
    check_listings_are_complete,
    check_listings_are_in_order,
)
from tests.simulator.checkers.expiry import check_nothing_is_shown_after_its_expiry
from tests.simulator.checkers.sessions import (
    check_sessions_go_forward,
    check_waiting_readers_see_all,
)
from tests.simulator.history import Listing, Read, Record
from tests.simulator.tests.checkers.record_builders import (
    BLUE,
    EXPIRES_MS,
    KEY,
    NAMESPACE,
    ONE_EXPIRING,
    ONE_PUT,
    PUT_AND_DELETE,
    RED,
    STAMP,
    Bad,
    acked,
    delete,
    drop,
    ended,
    invoked,
    put,
    version,
    was_read,
)

OTHER, NEXT = "6b32", "6b33"


def read(
    content: str,
    stamp: int | None,
    at_ns: int,
    *,
    node: str = "n1",
    disk: int = 0,
    session: int = 1,
) -> Read:
    """Return a read of KEY by a session. Without a `stamp`, the read found no row."""
    return Read(
        at_ns,
        node,
        disk,
        NAMESPACE,
        KEY,
        None if stamp is None else version(stamp),
        content,
        session,
    )


def waited(content: str, stamp: int | None, at_least: int) -> Read:
    """Return a read that first waited for a version, at a node to which no client writes."""
    return replace(read(content, stamp, 900, node="n9"), at_least=version(at_least), began_ns=800)


def listed(
    *keys: str, began_ns: int = 100, at_ns: int = 110, prefix: str = "", is_whole: bool = True
) -> Listing:
    """Return a listing of the namespace at n1."""
    return Listing(at_ns, began_ns, 1, "n1", 0, NAMESPACE, prefix, keys, is_whole)


def expiring_read(clock_ms: int) -> Read:
    """Return a read of the expiring value when the leader's clock showed `clock_ms`."""
    return replace(read(RED, STAMP, 100), clock_ms=clock_ms)


TWO_PUTS: list[Record] = [*ONE_PUT, invoked(2, put(BLUE)), acked(2, 6)]
THREE_KEYS: list[Record] = [
    invoked(1, put(RED), put(RED, OTHER), put(RED, NEXT)),
    acked(1, 5, 6, 7),
]
# This history does not show the leader's clock. The write was acknowledged after 15 ns, and its
# value expires after 60 s. With one second of tolerance, the value must be gone after 61 s.
REAL_EXPIRING: list[Record] = [ONE_EXPIRING[0], ONE_EXPIRING[2]]

BAD: list[Bad] = [
    (
        check_sessions_go_forward,
        "read version 00000001",
        [*TWO_PUTS, read(BLUE, 6, 30), read(RED, 5, 31)],
    ),
    (check_sessions_go_forward, "from its write 2", [*TWO_PUTS, read(RED, 5, 31)]),
    (
        check_sessions_go_forward,
        "read version None",
        [*ONE_PUT, read(RED, 5, 30), read("", None, 31)],
    ),
    (
        check_sessions_go_forward,  # a refused delete removes nothing
        "read version None",
        [*ONE_PUT, read(RED, 5, 30), invoked(4, delete()), ended(4, "refused"), read("", None, 50)],
    ),
    (
        check_sessions_go_forward,  # a newer put replaced the delete
        "read version None",
        [*PUT_AND_DELETE, invoked(3, put(BLUE)), acked(3, 7), read("", None, 50)],
    ),
    (check_waiting_readers_see_all, "waited for", [*TWO_PUTS, waited(RED, 5, at_least=6)]),
    (check_waiting_readers_see_all, "read version None", [*TWO_PUTS, waited("", None, at_least=9)]),
    (check_listings_are_in_order, "had key 6b31 after 6b32", [listed(OTHER, KEY)]),
    (check_listings_are_in_order, "had key 6b32 after 6b32", [listed(KEY, OTHER, OTHER)]),
    (check_listings_are_in_order, "lacks the prefix", [listed(KEY, prefix="6c")]),
    (check_listings_are_complete, "missed key 6b32", [*THREE_KEYS, listed(KEY, NEXT)]),
    (check_listings_are_complete, "missed key 6b31", [*ONE_PUT, listed()]),
    (check_listings_are_complete, "missed key 6b31", [*THREE_KEYS, listed(OTHER, is_whole=False)]),
    (
        check_listings_are_complete,  # the key 6b33 stayed: another key was deleted meanwhile
        "missed key 6b33",
        [*THREE_KEYS, invoked(10, delete(OTHER)), acked(10, 8), listed(KEY, began_ns=99)],
    ),
    (check_listings_are_complete, "deleted as", [*PUT_AND_DELETE, listed(KEY)]),
    (
        check_nothing_is_shown_after_its_expiry,
        "1001 ms after",
        [*ONE_EXPIRING, expiring_read(EXPIRES_MS + 1_001)],
    ),
    (
        check_nothing_is_shown_after_its_expiry,
        "slow C7",
        [*ONE_EXPIRING, expiring_read(EXPIRES_MS + 4_000)],
    ),
    (
        check_nothing_is_shown_after_its_expiry,
        "unsafe C7",
        [*ONE_EXPIRING, expiring_read(EXPIRES_MS + 4_001)],
    ),
    (
        check_nothing_is_shown_after_its_expiry,
        "1500 ms after",
        [*REAL_EXPIRING, replace(expiring_read(1), at_ns=62_500_000_000)],
    ),
]

HARMLESS: list[list[Record]] = [
    # Another node may be behind, and so may this node after its disk was replaced. Session 0 means
    # that a read belongs to no session.
    [*TWO_PUTS, read(BLUE, 6, 30), read(RED, 5, 31, node="n2"), read(RED, 5, 31, disk=1)],
    [*TWO_PUTS, read(BLUE, 6, 30), read(RED, 5, 31, session=0), read(RED, 5, 31, session=2)],
    # A reader may miss a write that was acknowledged as not visible yet.
    [*ONE_PUT, invoked(2, put(BLUE)), replace(acked(2, 6), visible=False), read(RED, 5, 31)],
    # Of two reads at the same time, either may see the older version.
    [*TWO_PUTS, read(BLUE, 6, 30, node="n2"), replace(read(RED, 5, 31, node="n2"), began_ns=30)],
    # A key may be gone after a delete, an expiry or the deletion of its namespace, even while the
    # outcome of the write is unknown.
    [*PUT_AND_DELETE, read("", None, 30)],
    [
        *ONE_PUT,
        read(RED, 5, 16),
        invoked(2, delete()),
        read("", None, 21),
        ended(2, "unknown"),
        read("", None, 31),
    ],
    [*ONE_EXPIRING, read("", None, 30)],
    [
        *ONE_PUT,
        read(RED, 5, 16),
        invoked(2, drop()),
        read("", None, 21),
        acked(2, 6),
        read("", None, 31),
        listed(),
    ],
    # A reader that has waited for a version need not see newer writes.
    [*TWO_PUTS, waited(RED, 5, at_least=5)],
    [*TWO_PUTS, waited(BLUE, 6, at_least=5)],
    [*PUT_AND_DELETE, waited("", None, at_least=6)],
    [invoked(1, put(BLUE)), acked(1, 5), waited("", None, at_least=4)],
    # A listing may contain or miss a key that changed meanwhile. A listing that was not finished
    # misses the last keys.
    [
        *THREE_KEYS,
        listed(KEY, OTHER, NEXT),
        listed(KEY, OTHER, is_whole=False),
        listed(is_whole=False),
    ],
    [*THREE_KEYS, listed(KEY, prefix=KEY)],
    [*THREE_KEYS, invoked(10, delete(OTHER)), listed(KEY, NEXT, began_ns=99), acked(10, 8)],
    [*ONE_PUT, invoked(9, delete()), ended(9, "unknown"), listed(), listed(KEY)],
    [*PUT_AND_DELETE, invoked(10, put(BLUE)), listed(KEY, began_ns=99), listed(), acked(10, 7)],
    # The listing may miss the key, because the writer was told that the value is not visible yet.
    [invoked(1, put(RED)), replace(acked(1, 5), visible=False), listed()],
    # A value may be read for up to a second after its expiry, or while the leader's clock is
    # unknown. Values without an expiry may always be read.
    [*ONE_EXPIRING, expiring_read(EXPIRES_MS + 1_000), expiring_read(0)],
    [
        *REAL_EXPIRING,
        replace(expiring_read(1), at_ns=61_900_000_000),
        replace(expiring_read(0), at_ns=99_000_000_000),
    ],
    [*ONE_PUT, replace(was_read(RED, 5), clock_ms=EXPIRES_MS * 2)],
]
