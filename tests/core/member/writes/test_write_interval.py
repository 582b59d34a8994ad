"""The optional limit of one write per interval to each key, like Cloudflare's limit."""

from dataclasses import replace

import pytest
from msgspec import structs

from kvp2p.core.data.operations import Condition, CreateNamespace, Delete, Ending, Operation, Put
from kvp2p.core.errors import ConfigError
from kvp2p.core.ids import SYSTEM_NAMESPACE
from kvp2p.core.member.settings import ReplicaSettings
from tests.core.harness import ACCOUNT, MS, SETTINGS, SPACE, Cluster, Node, value_at

K = Put(SPACE, b"k", b"v")


def leading(interval_ms: int = 1_000) -> Node:
    a = Cluster().add(
        "a", leads=True, settings=replace(SETTINGS, key_write_interval_ms=interval_ms)
    )
    assert code(a, CreateNamespace(SPACE, ACCOUNT, "t")) == ""
    return a


def code(a: Node, *operations: Operation) -> str:
    return a.replies[a.write(*operations)].code


def test_second_write_to_a_key_within_the_interval_is_refused() -> None:
    a = leading()
    assert code(a, K) == ""
    a.cluster.mono_ns += 999 * MS
    request = a.write(structs.replace(K, value=b"w"))
    assert (a.replies[request].ending, a.replies[request].code) == (
        Ending.REFUSED,
        "too_many_writes",
    )
    assert "999" not in a.replies[request].message, "a write-only token must not learn the time"
    assert code(a, Delete(SPACE, b"k")) == "too_many_writes"
    assert code(a, structs.replace(K, key=b"l"), K) == "too_many_writes"
    assert value_at(a.store, b"l", SPACE) is None, "a write applies all of its operations or none"
    assert value_at(a.store, b"k", SPACE) == b"v"
    a.cluster.mono_ns += MS
    assert code(a, Delete(SPACE, b"k")) == ""
    assert code(a, K) == "too_many_writes", "a delete counts as a write"


def test_one_write_may_change_a_key_twice_and_conditions_are_checked_first() -> None:
    a = leading()
    assert code(a, K, structs.replace(K, value=b"w")) == ""
    assert code(a, structs.replace(K, condition=Condition.ABSENT)) == "precondition_failed"


def test_system_rows_have_no_interval() -> None:
    a = leading()
    assert [code(a, Put(SYSTEM_NAMESPACE, b"zz", b"v")) for _ in range(3)] == ["", "", ""]


def test_clock_that_was_set_back_does_not_block_writes() -> None:
    a = leading()
    a.wall_offset_ms = 3_600_000
    assert code(a, K) == ""
    a.wall_offset_ms = 0
    a.cluster.mono_ns += 1_000 * MS
    assert code(a, K) == ""


def test_writes_are_not_limited_by_default() -> None:
    a = leading(0)
    assert [code(a, K) for _ in range(3)] == ["", "", ""]


def test_negative_interval_is_refused() -> None:
    with pytest.raises(
        ConfigError, match=r"key_write_interval_ms must be a whole number of milliseconds from 0 to"
    ):
        ReplicaSettings(key_write_interval_ms=-1)
