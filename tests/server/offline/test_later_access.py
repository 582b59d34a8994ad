"""Which access a restore ends: with gaps, purged tombstones, other epochs and replaced keys."""

import json
from functools import cache
from typing import Any

import pytest
from msgspec import structs

from kvp2p.core.archive.replay import NEWEST_MS
from kvp2p.core.data.edges import EdgeRow, decode_row_value, edge_key
from kvp2p.core.data.operations import Delete, Put
from kvp2p.core.data.provenance import Provenance
from kvp2p.core.data.system_rows import Ancestor, Token, encode_token, encode_value, token_key
from kvp2p.core.data.trust import TrustRule, trust_key
from kvp2p.core.ids import SYSTEM_NAMESPACE, DiskId, EpochId
from kvp2p.core.state.batches import ForkBatch
from kvp2p.runtime.objects.archive_reader import ArchiveReader
from kvp2p.runtime.objects.object_store import seal
from kvp2p.server.offline.later_access import (
    LaterAccess,
    LaterChange,
    end_access,
    find_later_access,
)
from scripts.programs.jwt_signer import JwtSigner
from tests.core.archive.world import World, started
from tests.core.harness import apply
from tests.core.logs import Log, keys_in
from tests.simulator.features.archive.hosts import KEY
from tests.simulator.features.archive.restores import restore
from tests.simulator.world.memory_store import MemoryStore


def hash_of(name: str) -> bytes:
    return name.encode().ljust(32, b".")


def create(world: World, name: str, **fields: object) -> None:
    with world.log.store.read() as txn:
        account = txn.identity.account
    token_hash, rights = hash_of(name), frozenset({"read"})
    token = Token(token_hash, token_hash.hex()[:16], name, account, rights, None, 0, 1)
    token = structs.replace(token, **{"created_ms": world.log.clock_ms, **fields})
    world.log.write(Put(SYSTEM_NAMESPACE, *encode_token(token)))
    world.run(0.1)


def revoke(world: World, name: str) -> None:
    world.log.write(Delete(SYSTEM_NAMESPACE, token_key(hash_of(name))))


def archived_now(world: World) -> tuple[str, int]:
    """Return the folder and the time of the present state, and let some time pass."""
    world.settle()
    moment = world.folder, world.log.clock_ms
    world.run(1)
    world.log.put(b"later")
    world.settle()
    return moment


def take_snapshot(world: World) -> None:
    """Let the uploader lose the log since its last upload, so that it takes a snapshot."""
    store, before = world.log.store, len(world.objects("snapshots"))
    limit, store.backlog_bytes_max = store.backlog_bytes_max, 0
    world.log.put(b"not in the backlog")
    store.backlog_bytes_max = limit
    world.settle()
    assert len(world.objects("snapshots")) > before


def fork(world: World, store: MemoryStore) -> None:
    """Continue with a new epoch from an earlier copy of the store."""
    clock_ms = world.log.clock_ms + 1_000
    apply(store, ForkBatch(EpochId(b"new!"), DiskId(bytes(8)), clock_ms))
    world.log = Log(store, world.log.term + 1)
    world.log.clock_ms, world.stores["a"] = clock_ms, store
    world.restart("a")


def restored(world: World, folder: str, at_ms: int) -> tuple[LaterAccess, MemoryStore]:
    store = restore(world.bucket, folder, at_ms)
    with store.write() as txn:
        access = find_later_access(txn, ArchiveReader(world.bucket, KEY, pauses_s=()))
        end_access(txn, access, world.log.clock_ms)
    return access, store


def ended_names(world: World, folder: str, at_ms: int) -> list[str]:
    access, _ = restored(world, folder, at_ms)
    assert not access.holes
    return sorted(ended.name for ended in access.ended)


def test_revocation_in_a_gap_is_found_although_its_tombstone_is_purged() -> None:
    world = started(object_bytes=1_500)  # the system rows take several parts
    for name in (*"abcdefghijklmnop", "stolen", "z"):
        create(world, name)
    moment = archived_now(world)
    revoke(world, "stolen")
    world.log.purge()
    take_snapshot(world)
    revoke(world, "b")
    world.settle()
    assert ended_names(world, *moment) == ["b", "stolen"]
    assert ended_names(world, world.folder, NEWEST_MS) == []


def test_invalid_row_of_a_token_does_not_stop_a_restore() -> None:
    world = started()
    create(world, "stolen")
    world.log.write(Put(SYSTEM_NAMESPACE, token_key(hash_of("invalid")), b"not a token"))
    moment = archived_now(world)
    revoke(world, "stolen")
    world.settle()
    assert ended_names(world, *moment) == ["stolen"]


@pytest.mark.parametrize("is_too_new", [False, True])
def test_unusable_segment_is_a_hole_until_a_snapshot_follows(is_too_new: bool) -> None:
    world = started()
    for name in ("hidden", "seen"):
        create(world, name)
    moment = archived_now(world)
    revoke(world, "hidden")
    world.settle()
    name = world.objects("log")[-1].name
    world.bucket.objects[name] = seal(KEY, name, "", 99) if is_too_new else b"damaged"
    revoke(world, "seen")
    world.settle()
    access, _ = restored(world, *moment)
    assert [ended.name for ended in access.ended] == ["seen"]
    assert name in access.holes[0]
    take_snapshot(world)
    assert ended_names(world, *moment) == ["hidden", "seen"]


def test_damaged_snapshot_is_no_hole_if_the_log_is_whole() -> None:
    world = started(replay_bytes_min=200_000)
    create(world, "stolen")
    moment = archived_now(world)
    revoke(world, "stolen")
    count = len(world.objects("snapshots"))
    while len(world.objects("snapshots")) == count:
        world.log.put(b"k")
        world.run(1.5)
    world.bucket.objects[world.objects("snapshots")[-1].name] = b"damaged"
    assert ended_names(world, *moment) == ["stolen"]


def test_later_epoch_ends_only_the_tokens_that_it_has_had() -> None:
    world = started()
    for name in ("granted", "kept", "stolen"):
        create(world, name)
    created_ms, copy = world.log.clock_ms - 1_000, world.log.store.copy()
    create(world, "after the fork")
    create(world, "granted", created_ms=created_ms, provenance=Provenance(changed_by=("0" * 16,)))
    moment = archived_now(world)
    fork(world, copy)
    for name in ("granted", "stolen"):
        revoke(world, name)
    world.log.purge()
    world.settle()
    assert ended_names(world, *moment) == ["granted", "stolen"]


def test_epoch_that_runs_beside_another_counts_from_the_restored_time_on() -> None:
    world = started()
    for name in ("before", "after"):
        create(world, name)
    original = world.log
    fork(world, original.store.copy())
    folder, at_ms = archived_now(world)
    original.clock_ms, world.log, world.stores["a"] = at_ms - 900, original, original.store
    world.restart("a")
    revoke(world, "before")
    original.clock_ms = at_ms + 5_000
    world.settle()
    revoke(world, "after")
    original.purge()
    take_snapshot(world)
    assert ended_names(world, folder, at_ms) == ["after"]


@cache
def public_key(name: str) -> dict[str, object]:
    return JwtSigner().public_jwk | {"kid": name}


def put_rule(world: World, *key_names: str) -> None:
    keys = json.dumps({"keys": [*map(public_key, key_names)]})
    rule = TrustRule(hash_of("anchor"), "issuer", "audience", {}, "{}", 60, 1, keys=keys)
    world.log.write(Put(SYSTEM_NAMESPACE, trust_key("ci"), encode_value(rule)))


@pytest.mark.long
@pytest.mark.parametrize(("later", "kept"), [(("old", "new"), ["old"]), (("new",), None)])
def test_rule_keeps_only_the_keys_that_it_had_at_both_times(
    later: tuple[str, ...], kept: list[str] | None
) -> None:
    world = started()
    create(world, "anchor", rule="ci")
    anchor = Ancestor(hash_of("anchor").hex()[:16])
    create(world, "job", rule="ci", subject="job", ancestors=(anchor,))
    put_rule(world, "leaked", "old")
    moment = archived_now(world)
    put_rule(world, *later)
    world.settle()
    access, store = restored(world, *moment)
    with store.read() as txn:
        rule = decode_row_value(txn.row(SYSTEM_NAMESPACE, trust_key("ci")), TrustRule)
    assert (rule and [key["kid"] for key in json.loads(rule.keys)["keys"]]) == kept
    assert [ended.kind for ended in access.ended] == ([] if kept else ["token", "trust-rule"])
    assert access.changed == [LaterChange("trust-rule", "ci", "got other keys")]


def test_replaced_and_moved_edges_are_named_and_stay() -> None:
    world, edge = started(), EdgeRow(bytes(32), "berlin")
    changes: dict[str, Any] = {
        "a": {"public_key": b"1" * 32},
        "b": {"site": "oslo"},
        "c": {"url": "wss://c"},
    }
    for name in changes:
        world.log.write(Put(SYSTEM_NAMESPACE, edge_key(name), encode_value(edge)))
    moment = archived_now(world)
    for name, fields in changes.items():
        later = structs.replace(edge, **fields)
        world.log.write(Put(SYSTEM_NAMESPACE, edge_key(name), encode_value(later)))
    world.settle()
    access, store = restored(world, *moment)
    assert [(later.name, later.change) for later in access.changed] == [
        ("a", "was replaced"),
        ("b", "was moved to the site oslo"),
    ]
    assert {*map(edge_key, changes)} <= {*keys_in(store)}
