"""The checker of serializability rejects bad histories and accepts harmless ones.

In the hand-written histories, write n is sent at the time 10 n and ends at 10 n + 5. A read "at n"
takes the same time.
"""

from dataclasses import replace
from random import Random

import pytest

from tests.simulator.checkers.serializability import check_serializability
from tests.simulator.checkers.violations import SYSTEM
from tests.simulator.history import (
    NAMESPACES,
    Ended,
    Forked,
    FoundKey,
    Invoked,
    LinearizableRead,
    Read,
    Record,
    Requested,
    Watched,
    WatchEvent,
    WatchOpened,
)
from tests.simulator.tests.checkers.record_builders import (
    BLUE,
    KEY,
    NAMESPACE,
    ONE_PUT,
    PUT_AND_DELETE,
    PUT_AND_DROP,
    RED,
    acked,
    delete,
    drop,
    ended,
    invoked,
    put,
    version,
)

GREEN, GREY = "c3" * 12, "c4" * 12
OTHER = "6b32"
TWIN = "bb" * 16
TOKEN = Requested("put", SYSTEM, b"token/1".hex(), RED)
AFTER_DEADLINE = 600_000_000  # the number of a write that is sent after 6 s


def only(condition: str | int, operation: Requested) -> Requested:
    """Return the operation with a condition: "absent", "present", or the stamp of a version."""
    text = condition if isinstance(condition, str) else version(condition)
    return replace(operation, condition=text)


def atomic(*operations: Requested) -> list[Requested]:
    return [replace(operation, is_atomic=True) for operation in operations]


def create(namespace: str, title: str = "shop") -> Requested:
    return Requested("create", namespace, "", "", title=title)


def rename(namespace: str, title: str) -> Requested:
    return Requested("rename", namespace, "", "", title=title)


def done(write: int, stamp: int, *operations: Requested) -> list[Record]:
    """Return an acknowledged write that is atomic, or has one operation."""
    return [invoked(write, *operations), acked(write, *[stamp] * len(operations))]


def unknown(write: int, *operations: Requested, ending: str = "unknown") -> list[Record]:
    return [invoked(write, *operations), ended(write, ending)]


def refused(
    write: int, *operations: Requested, code: str = "precondition_failed", current: int = 0
) -> list[Record]:
    end = replace(ended(write, "refused"), code=code, current=version(current) if current else "")
    return [invoked(write, *operations), end]


def existed(write: int, namespace: str, stamp: int) -> list[Record]:
    return [invoked(write, create("")), replace(acked(write, stamp), existing=namespace)]


def seen(at: int, content: str, stamp: int, key: str = KEY) -> Read:
    """Return a local read."""
    return Read(10 * at + 5, "n1", 0, NAMESPACE, key, version(stamp), content)


def found(content: str, stamp: int, key: str = KEY) -> FoundKey:
    return FoundKey(key, version(stamp), content)


def listed(at: int, *keys: FoundKey, namespace: str = NAMESPACE) -> LinearizableRead:
    return LinearizableRead(10 * at + 5, 10 * at, "n1", namespace, keys)


def got(at: int, *keys: FoundKey) -> LinearizableRead:
    return replace(listed(at, *keys), first=KEY, last=KEY)


def titled(at: int, *namespaces: str) -> LinearizableRead:
    return listed(
        at, *(FoundKey(namespace, content="shop") for namespace in namespaces), namespace=NAMESPACES
    )


TWO_PUTS = [*ONE_PUT, *done(2, 6, put(BLUE))]
SHOP = done(1, 5, create(NAMESPACE))
HIDE, UNDELETE = replace(drop(), kind="hide"), replace(create(NAMESPACE), kind="undelete")
HIDDEN = [*ONE_PUT, *done(2, 6, HIDE)]
NOT_FOUND = "namespace_not_found"
UNKNOWN_DELETE = [*ONE_PUT, *unknown(2, delete())]
UNKNOWN_PAIR = [*ONE_PUT, *unknown(2, *atomic(put(BLUE), put(GREEN, OTHER)))]
UNKNOWN_BULK = [*ONE_PUT, *unknown(2, put(BLUE), put(GREEN, OTHER))]
SECOND_OWNER = [*done(1, 5, only("absent", put(RED))), *done(2, 6, only("absent", put(BLUE)))]

# For each history, a part of the text of its violation.
BAD: dict[str, tuple[str, list[Record]]] = {
    "two atomic writes replace one version": (
        f"has version {version(5)}, but its last change was the put of write 2 (unknown",
        [
            *ONE_PUT,
            *unknown(2, *atomic(only(5, put(BLUE)), put(BLUE, OTHER))),
            *done(3, 7, *atomic(only(5, put(GREEN)), put(GREEN, "6b33"))),
            seen(4, BLUE, 6, OTHER),
        ],
    ),
    "a namespace is deleted after later writes to it": (
        "namespace aaaaaaaa does not exist",
        [*SHOP, *unknown(2, drop()), *done(3, 7, put(RED)), titled(4)],
    ),
    "a create appears after a 412 denied it": (
        "`precondition_failed` to write 2",
        [*unknown(1, put(RED)), *refused(2, only("present", delete())), seen(3, RED, 5)],
    ),
    "a delete takes effect after a 412 denied it": (
        "does not exist, but its last change was the put of write 1",
        [*UNKNOWN_DELETE, *refused(3, only("absent", put(BLUE)), current=5), got(4)],
    ),
    "a title has two namespaces": (
        "2 namespaces with the title",
        [*unknown(1, create(TWIN)), *done(2, 6, create(NAMESPACE)), titled(3, NAMESPACE, TWIN)],
    ),
    "a title names a twin whose client got no id": (
        "namespace bbbbbbbb is not 'shop'",
        [*unknown(1, create("")), *done(2, 6, create(NAMESPACE)), *existed(3, TWIN, 5)],
    ),
    "a key has two owners": ("does not exist", SECOND_OWNER),
    "a key has two owners, and one has only read its value": (
        "does not exist, but its last change was the put of write 1 (unknown",
        [
            *unknown(1, only("absent", put(RED))),
            seen(2, RED, 5),
            *done(3, 6, only("absent", put(BLUE))),
        ],
    ),
    "the condition of a seen write was false": (
        "write 2 (unknown, but seen",
        [*ONE_PUT, *unknown(2, only("absent", put(BLUE))), seen(3, BLUE, 6)],
    ),
    "a condition names a tombstone": (
        "the delete of write 2",
        [*PUT_AND_DELETE, *done(3, 7, only(6, put(BLUE)))],
    ),
    "a condition needs a delete that was settled before the put": (
        "does not exist",
        [*unknown(1, delete()), *done(2, 5, put(RED)), *done(3, 6, only("absent", put(BLUE)))],
    ),
    "a condition needs a delete whose own condition was false": (
        "does not exist",
        [*TWO_PUTS, *unknown(3, only(5, delete())), *done(4, 8, only("absent", put(GREEN)))],
    ),
    "a 412 for a condition that held": (
        "has not version",
        [*ONE_PUT, *refused(2, only(5, delete()))],
    ),
    "a 412 for a key that never existed": ("exists", refused(1, only("absent", put(RED)))),
    "a 412 reports a replaced version": (
        "the put of write 2",
        [*TWO_PUTS, *refused(3, only("absent", put(GREEN)), current=5)],
    ),
    "versions contradict real time": (
        "was acknowledged at",
        [*done(1, 9, put(RED)), *done(2, 8, put(BLUE, OTHER))],
    ),
    "an unknown write follows a later write": (
        "ended as unknown at",
        [*unknown(1, put(RED)), *done(2, 5, put(BLUE)), seen(3, RED, 6)],
    ),
    "an unanswered write follows a write that was sent after its deadline": (
        "had passed its deadline",
        [
            *unknown(1, put(RED), ending="lost"),
            *done(AFTER_DEADLINE, 5, put(BLUE)),
            seen(AFTER_DEADLINE + 1, RED, 6),
        ],
    ),
    "a write follows one that was sent after it was seen": (
        "was seen at",
        [invoked(1, put(RED)), seen(2, RED, 6), *done(3, 5, put(BLUE))],
    ),
    "an atomic write is torn": ("key 6b32", [*UNKNOWN_PAIR, listed(3, found(BLUE, 6))]),
    "a bulk write is torn": ("key 6b32", [*UNKNOWN_BULK, listed(3, found(BLUE, 6))]),
    "only the delete of an atomic write is applied": (
        "key 6b31 of aaaaaaaa does not exist",
        [
            *ONE_PUT,
            *done(2, 6, put(BLUE, OTHER)),
            *unknown(3, *atomic(delete(), put(GREEN, OTHER))),
            listed(4, found(BLUE, 6, OTHER)),
        ],
    ),
    "two writes have one version": ("same version", [*ONE_PUT, *done(2, 5, put(BLUE, OTHER))]),
    "a write is applied twice": ("no write can have", [*ONE_PUT, seen(2, RED, 6)]),
    "a version has another value": ("not with the value", [*TWO_PUTS, seen(3, RED, 6)]),
    "a watcher sees a delete that no client sent": (
        "no write can have",
        [
            *ONE_PUT,
            WatchOpened(16, 1, "n1", NAMESPACE, ""),
            Watched(17, 1, (WatchEvent("delete", KEY, version(6)),)),
        ],
    ),
    "a linearizable read is stale": ("the put of write 2", [*TWO_PUTS, got(3, found(RED, 5))]),
    "a linearizable read misses what a local read saw": (
        "does not exist",
        [invoked(1, put(RED)), seen(2, RED, 5), got(3)],
    ),
    "a linearizable read does not settle an unknown write": (
        "does not exist",
        [*unknown(1, put(RED)), got(2), seen(3, RED, 5)],
    ),
    "a page mixes two states": (
        "a linearizable read",
        [
            *ONE_PUT,
            *done(2, 6, *atomic(put(BLUE), put(BLUE, OTHER))),
            replace(listed(3, found(RED, 5), found(BLUE, 6, OTHER)), began_ns=16),
        ],
    ),
    "a deleted namespace takes a write": ("the drop of", [*PUT_AND_DROP, *done(3, 7, put(BLUE))]),
    "a hidden namespace takes a write": ("the hide of", [*HIDDEN, *done(3, 7, put(BLUE))]),
    "an undelete loses a key": ("the put of", [*HIDDEN, *done(3, 7, UNDELETE), got(4)]),
    "an undelete follows a drop": ("is hidden", [*PUT_AND_DROP, *done(3, 7, UNDELETE)]),
    "a hidden namespace goes early": (
        "is not hidden",
        [*HIDDEN, *refused(3, UNDELETE, code=NOT_FOUND)],
    ),
    "a hidden namespace cannot be dropped": (
        "is not hidden",
        [*HIDDEN, *refused(3, drop(), code=NOT_FOUND)],
    ),
    "the leader denies a namespace": (
        "`namespace_not_found`",
        [*SHOP, *refused(2, put(RED), code="namespace_not_found")],
    ),
    "a read denies a namespace": ("does not exist", [*SHOP, replace(got(2), has_namespace=False)]),
    "a rename takes a used title": (
        "is not 'shop'",
        [*SHOP, *done(2, 6, create(TWIN, "other")), *done(3, 7, rename(TWIN, "shop"))],
    ),
    "a revoked token returns": (
        "the delete of write 2",
        [
            *done(1, 5, TOKEN),
            *done(2, 6, replace(TOKEN, kind="delete", content="")),
            listed(3, FoundKey(TOKEN.key), namespace=SYSTEM),
        ],
    ),
    "a violation precedes a fork": ("does not exist", [*SECOND_OWNER, Forked(30)]),
}

HARMLESS: dict[str, list[Record]] = {
    "an undelete brings the keys back": [*HIDDEN, *done(3, 7, UNDELETE), got(4, found(RED, 5))],
    "a hidden namespace is dropped": [*HIDDEN, *done(3, 7, drop())],
    "the time of a hidden namespace ends": [
        *done(1, 5, replace(HIDE, expires_in_s=1)),
        *refused(2, UNDELETE, code=NOT_FOUND),
    ],
    "an unknown write is never applied": [*UNKNOWN_PAIR, listed(3, found(RED, 5))],
    "an unknown write is applied": [
        *UNKNOWN_PAIR,
        listed(3, found(BLUE, 6), found(GREEN, 6, OTHER)),
    ],
    "a bulk write is seen only in part": [
        *UNKNOWN_BULK,
        seen(3, BLUE, 6),
        *done(4, 8, only("present", put(GREY, OTHER))),
    ],
    "an unseen delete allows a create": [*UNKNOWN_DELETE, *done(3, 7, only("absent", put(BLUE)))],
    "an unseen delete is the last write": [*UNKNOWN_DELETE, got(3)],
    "an unseen put causes a 412, and is overwritten": [
        *unknown(1, put(RED)),
        *refused(2, only("absent", put(BLUE))),
        *done(3, 7, put(GREEN)),
        got(4, found(GREEN, 7)),
    ],
    "a tombstone fits two unknown deletes": [
        *UNKNOWN_DELETE,
        *unknown(3, delete()),
        seen(4, "", 6),
        got(5),
    ],
    "an unanswered write follows a write that was sent before its deadline": [
        *unknown(1, put(RED), ending="lost"),
        *done(2, 5, put(BLUE)),
        got(3, found(RED, 6)),
    ],
    "a value expires": [
        *done(1, 5, replace(put(RED), expires_in_s=60)),
        seen(2, "", 5),
        got(3),
        *done(4, 6, only("absent", put(BLUE))),
    ],
    "a skipped event names a log position": [
        *done(1, 6, *atomic(put(RED), put(BLUE, OTHER))),
        WatchOpened(16, 1, "n1", NAMESPACE, ""),
        Watched(17, 1, (WatchEvent("skipped", KEY, version(5)),)),
    ],
    "a local read is stale": [*TWO_PUTS, seen(3, RED, 5)],
    "a linearizable read overlaps a write": [
        *TWO_PUTS,
        replace(got(3, found(RED, 5)), began_ns=21),
    ],
    "a page covers only its own keys": [
        *ONE_PUT,
        *done(2, 6, put(BLUE, OTHER)),
        replace(listed(3, found(RED, 5)), last=KEY),
        replace(listed(4, found(BLUE, 6, OTHER)), first=KEY + "00"),
        replace(listed(5), prefix="6c"),
    ],
    "one of two conditions fails": [
        *ONE_PUT,
        *refused(2, only("absent", put(BLUE, OTHER)), only("absent", put(BLUE))),
    ],
    "an unseen drop frees a title": [
        *SHOP,
        *unknown(2, drop()),
        *done(3, 7, create(TWIN)),
        titled(4, TWIN),
    ],
    "a rename frees a title": [
        *SHOP,
        *done(2, 6, rename(NAMESPACE, "old")),
        *done(3, 7, create(TWIN)),
        *refused(4, rename(NAMESPACE, "shop"), code="title_taken"),
    ],
    "one of two creates without an id was applied": [
        *unknown(1, create("")),
        *unknown(2, create("")),
        *existed(3, NAMESPACE, 5),
        *done(4, 6, put(RED)),
        titled(5, NAMESPACE),
    ],
    "nodes write system rows": [listed(1, FoundKey(b"leader".hex(), version(1)), namespace=SYSTEM)],
    "a forced leader does not know a write": [*SECOND_OWNER[:2], Forked(16), *SECOND_OWNER[2:]],
}


@pytest.mark.parametrize("name", BAD)
def test_bad_history_is_rejected(name: str) -> None:
    text, history = BAD[name]
    violations = [violation.text for violation in check_serializability(history)]
    assert any(text in violation for violation in violations), violations


@pytest.mark.parametrize("name", HARMLESS)
def test_harmless_history_is_accepted(name: str) -> None:
    assert list(check_serializability(HARMLESS[name])) == []


class Dictionary:
    """A correct store. Its clients overlap in time, and often get no outcome."""

    KEYS = (KEY, OTHER, "6b33")

    def __init__(self, random: Random) -> None:
        self.history: list[Record] = []
        self._random = random
        self._values: dict[str, FoundKey] = {}
        self._expiring: dict[str, bool] = {}
        self._rows: list[tuple[str, str, str]] = []  # key, version and content of all writes

    def step(self, number: int) -> None:
        """Let one request take effect at the time 100 times `number`."""
        random = self._random
        began_ns = 100 * number - random.choice((1, 90, 500))
        ended_ns = 100 * number + random.choice((1, 90, 500))
        if self._expiring.get(key := random.choice(self.KEYS)):
            self._values.pop(key, None)
        chance = random.random()
        if chance < 0.1:
            keys = tuple(self._values.values())
            self.history.append(LinearizableRead(ended_ns, began_ns, "n1", NAMESPACE, keys))
        elif chance < 0.3 and self._rows:
            self.history.append(Read(ended_ns, "n1", 0, NAMESPACE, *random.choice(self._rows[-6:])))
        else:
            self._write(number, began_ns, ended_ns)

    def _write(self, number: int, began_ns: int, ended_ns: int) -> None:
        random = self._random
        keys = random.choices(self.KEYS, k=random.randint(1, 2))
        is_atomic = random.random() < 0.5
        operations = [self._operation(key, f"{number}.{at}") for at, key in enumerate(keys)]
        if is_atomic := is_atomic and len(set(keys)) == len(keys):
            operations = atomic(*operations)
        self.history.append(Invoked(began_ns, number, 0, "n1", tuple(operations)))
        end = Ended(ended_ns, number, "acked", "", (), visible=False, covered=False)
        ending = random.choice(("", "", "unknown", "lost"))
        failed = [operation for operation in operations if not self._holds(operation)]
        if failed:
            current = self._values.get(failed[0].key, FoundKey("")).version
            end = replace(end, ending="refused", code="precondition_failed", current=current)
        elif not ending or random.random() < 0.5:
            stamps = [10 * number + (0 if is_atomic else at) for at in range(len(keys))]
            end = replace(end, versions=tuple(map(version, stamps)))
            for operation, written in zip(operations, end.versions, strict=True):
                self._rows.append((operation.key, written, operation.content))
                self._expiring[operation.key] = operation.expires_in_s > 0
                self._values[operation.key] = FoundKey(operation.key, written, operation.content)
                if not operation.content:
                    del self._values[operation.key]
        if ending:
            at_ns = began_ns if ending == "lost" else ended_ns
            end = replace(end, at_ns=at_ns, ending=ending, code="", versions=(), current="")
        self.history.append(end)

    def _operation(self, key: str, content: str) -> Requested:
        random = self._random
        expiring = replace(put(content, key), expires_in_s=60)
        operation = random.choice((put(content, key), put(content, key), expiring, delete(key)))
        versions = [written for row_key, written, _ in self._rows if row_key == key][-2:]
        return only(random.choice(("", "", "absent", "present", *versions)), operation)

    def _holds(self, operation: Requested) -> bool:
        value = self._values.get(operation.key)
        return operation.condition in (("", "present", value.version) if value else ("", "absent"))


@pytest.mark.long
def test_random_histories_of_a_correct_store_are_accepted() -> None:
    for seed in range(200):
        dictionary = Dictionary(Random(seed))
        for number in range(10, 60):
            dictionary.step(number)
        assert list(check_serializability(dictionary.history)) == [], seed
