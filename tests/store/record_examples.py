"""An example of each record that a node stores."""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from kvp2p.core.archive.objects import RowPart, Segment, SnapshotManifest, StoreOrigin
from kvp2p.core.data import admission, edges, sites, system_rows
from kvp2p.core.data.archive_row import ArchiveProgress, ArchiveRow
from kvp2p.core.data.bucket_row import BucketProgress, BucketRow
from kvp2p.core.data.epoch import Epoch
from kvp2p.core.data.idempotency import (
    IdempotencyRecord,
    IdempotencySettings,
    ShareUse,
    decode_record,
    encode_record,
)
from kvp2p.core.data.log_entry import LogEntry, Purge
from kvp2p.core.data.messages import Member
from kvp2p.core.data.operations import Acknowledge
from kvp2p.core.data.outbox import OutboxTotals, WriteId
from kvp2p.core.data.outbox_sessions import RefusedRun, SessionProgress, SessionsRow
from kvp2p.core.data.provenance import NO_PROVENANCE, Provenance
from kvp2p.core.data.row import ChunkId, encode_plain_row
from kvp2p.core.data.system_rows import Permission, decode_value, encode_value
from kvp2p.core.data.trust import TrustRule
from kvp2p.core.data.unknown_fields import Record
from kvp2p.core.data.voters import VoterId
from kvp2p.core.ids import (
    VERSION_ZERO,
    AccountId,
    ClusterId,
    DiskId,
    EpochId,
    NamespaceId,
    NodeId,
    Stamp,
    Version,
)
from kvp2p.core.state.store_port import Identity, LostRange, Purged, TermVote
from kvp2p.server.offline.backup import Manifest, StoredFile, decode_manifest
from kvp2p.store.encryption.data_keys import KeyRing, decode_ring
from kvp2p.store.encryption.whole_store import EncryptionProgress
from kvp2p.store.tables import meta
from kvp2p.store.tables.history import HistoryTotals
from kvp2p.store.tables.store_format import StoreFormat
from kvp2p.tools.rollout.records import (
    BakeTimes,
    KeyContent,
    PlannedChange,
    RollCall,
    StagePhase,
    StagePlan,
    StageRecord,
    StageRules,
)
from kvp2p.tools.sync.directory.records import (
    DirectoryRecord,
    SavedFile,
    StateManifest,
    StoredContent,
    SyncedFile,
    WayBack,
)
from kvp2p.tools.sync.reports import LastRefusal, SyncReport


class Example(NamedTuple):
    record: Any
    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], object]


def system_row(record: Record, id_in_key: bytes | None = None) -> Example:
    return Example(
        record, encode_value, partial(decode_value, kind=type(record), id_in_key=id_in_key)
    )


def record_row(record: IdempotencyRecord | ShareUse) -> Example:
    """It is saved in hex."""

    def decode(saved: bytes) -> object:
        row = encode_plain_row(bytes.fromhex(saved.decode()), VERSION_ZERO)
        return decode_record(row, type(record))

    return Example(record, lambda value: encode_record(value).hex().encode(), decode)


def meta_value(field: meta.Field[Any], record: object) -> Example:
    return Example(record, field.encode, field.decode)


def archive_object(record: object) -> Example:
    """It is saved in hex, without compression and encryption."""
    return Example(
        record,
        lambda content: msgspec.msgpack.encode(content).hex().encode(),
        lambda saved: msgspec.msgpack.decode(bytes.fromhex(saved.decode()), type=type(record)),
    )


ACCOUNT, CLUSTER, NODE = AccountId(b"a" * 16), ClusterId(b"c" * 16), NodeId(b"n" * 16)
SPACE, OTHER_SPACE = NamespaceId(b"s" * 16), NamespaceId(b"t" * 16)
EARLIER, LATER = Version(b"1" * 20), Version(b"2" * 20)
VOTER, OTHER_VOTER = VoterId(NODE), VoterId(NodeId(b"o" * 16), DiskId(b"new disk"))
KEY = b"k" * 32
PROVENANCE = Provenance(created_by=("creator",), changed_by=("changer",))
RIGHTS = sites.Rights(("menu-*",), ("till",), ("sales",), ("orders",))
SUCCESSION = edges.Succession(generation=1, public_key=KEY, signature=b"s" * 64)
PURGE = Purge(horizon=EARLIER, expired_upto=b"e" * 24)
ROW, CHUNK = (SPACE, b"key", b"r" * 48), (ChunkId(b"i" * 32), b"chunk")


SYSTEM_ROWS = {
    "namespace": system_row(
        system_rows.StoredNamespace(
            namespace=SPACE,
            account=ACCOUNT,
            title="Tür",
            created_ms=1,
            jurisdiction="eu",
            mode="instant",
            bucket_threshold=2,
            is_moving=True,
            has_flags=True,
            quota_bytes=3,
            quota_keys=4,
        ),
        id_in_key=SPACE,
    ),
    "token": system_row(
        system_rows.Token(
            token_hash=KEY,
            token_id=KEY.hex()[:16],
            name="web",
            account=ACCOUNT,
            permissions=frozenset(Permission),
            namespaces=frozenset({OTHER_SPACE, SPACE}),
            expires_at=1,
            created_ms=2,
            requests_per_second=3,
            bytes_per_second=4,
            addresses=("10.0.0.0/8",),
            ancestors=(system_rows.Ancestor("a" * 16, requests_per_second=5, bytes_per_second=6),),
            prefixes=(b"web/",),
            only_in={Permission.WRITE: frozenset({SPACE})},
            write_prefixes=((SPACE, b"web/a/"),),
            provenance=PROVENANCE,
            rule="ci",
            subject="job",
            names=("digest",),
            since=7,
        ),
        id_in_key=KEY,
    ),
    "used": system_row(system_rows.TokenUse(day=20_823)),
    "trust": system_row(
        TrustRule(
            anchor=KEY,
            issuer="https://issuer",
            audience="kvp2p",
            claims={"sub": "job"},
            rights='{"permissions":["read"]}',
            lifetime_s=1,
            tokens_max=2,
            prefixes=(b"web/",),
            keys="keys",
            issuer_ca="certificate",
            client_id="client",
            client_secret="secret",
            scope="openid",
            added_by="ana",
            provenance=PROVENANCE,
        )
    ),
    "account": system_row(
        system_rows.Account(
            ACCOUNT, "shop", system_rows.Quota(bytes=1, keys=2, tokens=3, namespaces=4)
        ),
        id_in_key=ACCOUNT,
    ),
    "settings": system_row(
        system_rows.ClusterSettings((NODE,), Acknowledge.ALL, replace_after_s=1, keep_deleted_s=2)
    ),
    "leader": Example(NODE, partial(system_rows.encode_leader, term=3), system_rows.decode_leader),
    "voters": Example(
        (frozenset({OTHER_VOTER, VOTER}), frozenset({VOTER})),
        lambda sets: system_rows.encode_voters(*sets),
        lambda saved: system_rows.decode_voters(saved, LATER).sets,
    ),
    "removed": system_row(system_rows.RemovedRow("n2", removed_ms=1)),
    "authority": system_row(
        admission.Authority(
            certificate="newest",
            sealed_key=b"key",
            bridges=("bridge",),
            previous=("older",),
            names=("new.example",),
            lasting_names=("old.example",),
        )
    ),
    "admitted": system_row(admission.AdmittedRow("ab", no_vote=True, provenance=PROVENANCE)),
    "join": system_row(
        admission.JoinTerms(
            parent="a" * 64,
            authority="b" * 64,
            uses=3,
            used=2,
            no_vote=True,
            edge=edges.EdgeTerms("shop", forget_after_s=4),
        )
    ),
    "edge": system_row(
        edges.EdgeRow(
            public_key=KEY,
            site="shop",
            url="wss://till",
            forget_after_s=1,
            generation=2,
            provenance=PROVENANCE,
        )
    ),
    "site": system_row(
        sites.SiteRow(replace(RIGHTS, write_prefixes=(("sales", "shop/"),)), PROVENANCE)
    ),
    "sessions": system_row(
        SessionsRow(
            KEY,
            (SessionProgress(b"s" * 16, upto=4, unknown_upto=1),),
            (RefusedRun(b"s" * 16, first=2, last=3, code="forbidden", message=b"why"),),
            dropped_upto=b"d" * 16,
            site="shop",
        )
    ),
    "idempotency": system_row(IdempotencySettings(1, 2, 3, changed_ms=4, earlier_keep_s=5)),
    "idempotency_record": record_row(IdempotencyRecord(b"f", True, (-1,), LATER, "code", b"shop")),
    "share": record_row(ShareUse(1.5, at_ms=2)),
    "signing": system_row(edges.SigningRow(KEY, (SUCCESSION,), occasion=b"occasion", withheld=1)),
    "archive": system_row(
        ArchiveRow(
            url="s3://archive",
            sealed_key="aa",
            retention_s=1,
            key_place="file:key",
            uploader="bb",
            progress=ArchiveProgress(
                epoch="cc",
                position="3" * 40,
                data_hash="dd",
                gap_since_ms=2,
                gaps=((3, 4),),
                floor="1" * 40,
                earliest_ms=5,
                snapshot="2" * 40,
                snapshot_bytes=6,
                replay_bytes=7,
                stored_bytes=8,
                problem="slow",
            ),
            provenance=PROVENANCE,
            is_append_only=True,
            is_encrypted=True,
        )
    ),
    "bucket": system_row(
        BucketRow(
            url="s3://values",
            keep_s=1,
            cutoff_ms=2,
            progress=BucketProgress(
                epoch="aa",
                is_copied=True,
                copied_objects=3,
                moved_values=4,
                moved_bytes=5,
                swept_ms=6,
                objects=7,
                stored_bytes=8,
                unused_objects=9,
                unused_bytes=10,
                problem="slow",
                counted_ms=11,
                last_sweep_ms=12,
                lists=("1" * 12 + "-" + "2" * 16,),
                removed_ms=13,
            ),
            marker="marker",
            is_used=True,
            provenance=PROVENANCE,
        )
    ),
}
META_VALUES = {
    "identity": meta_value(meta.IDENTITY, Identity(CLUSTER, ACCOUNT, NODE, "n1")),
    "epoch": meta_value(meta.EPOCH, Epoch(id=EpochId(b"eeee"), forks=(EARLIER,))),
    "outbox": meta_value(meta.OUTBOX_TOTALS, OutboxTotals(1, WriteId(b"w" * 24), 2, LATER)),
    "purged": meta_value(meta.PURGED, Purged(position=LATER, expired_s=1)),
    "history": meta_value(
        meta.HISTORY_TOTALS, HistoryTotals(kept=1, unordered_upto=LATER, start=Stamp(2))
    ),
    "term_vote": meta_value(meta.TERM_VOTE, TermVote(term=1, voted_for=NODE)),
    "members": meta_value(
        meta.MEMBERS,
        (Member(node=NODE, incarnation=1, name="n1", mesh_url="wss://n1", data_url="http://n1"),),
    ),
    "lost_ranges": meta_value(
        meta.LOST_RANGES,
        (LostRange(SPACE, start=b"a", end=b"z", state_hash=1 << 127, is_refilled=True),),
    ),
    "credentials": meta_value(
        meta.CREDENTIALS,
        admission.Credentials(
            cluster_key=KEY,
            private_key="key",
            certificate="chain",
            expires_at=1,
            names=("host",),
            authority=b"{}",
        ),
    ),
    "enrolment": meta_value(
        meta.ENROLMENT,
        edges.Enrolment(
            key=SUCCESSION,
            members=(edges.Address(name="n1", url="wss://n1"),),
            relays=("wss://hub",),
            certificate=b"signed",
            neighbours=(edges.Address(name="till", url="wss://till"),),
            refusal="removed",
            voided=b"voided",
            spread_ms=1,
        ),
    ),
    "edge_progress": meta_value(
        meta.EDGE_PROGRESS,
        edges.EdgeProgress(
            holding=b"hash",
            is_complete=True,
            loading=(SPACE,),
            current_ms=1,
            purges=(PURGE,),
            caching=edges.Caching(
                patterns=("*",),
                namespaces=(SPACE,),
                converting=(OTHER_SPACE,),
                converted_upto=b"key",
            ),
        ),
    ),
    "format": Example(
        StoreFormat(version=3, oldest_reader=1, made_by="0.3.0", rewritten=2, after=b"key"),
        msgspec.json.encode,
        partial(msgspec.json.decode, type=StoreFormat),
    ),
    "data_keys": Example(
        KeyRing(current=1, hashes={1: "hash"}, wrapped={1: {"master": b"key"}}, has_plain=True),
        KeyRing.encode,
        decode_ring,
    ),
    "encryption": Example(
        EncryptionProgress(
            stage="encrypt",
            table="rows",
            after=b"key",
            pages=1,
            bytes_done=2,
            bytes_total=3,
            has_remains=True,
        ),
        EncryptionProgress.encode,
        msgspec.json.Decoder(EncryptionProgress).decode,
    ),
}
COPIES = {
    "segment": archive_object(
        Segment(
            entries=[
                LogEntry(
                    after=EARLIER,
                    position=LATER,
                    positions=((Stamp(1), 0),),
                    rows=(ROW,),
                    purge=PURGE,
                )
            ],
            chunks=[CHUNK],
            data_hash="aa",
        )
    ),
    "part": archive_object(
        RowPart(after=(SPACE, b"a"), upto=(SPACE, b"z"), rows=[ROW], chunks=[CHUNK])
    ),
    "snapshot": archive_object(
        SnapshotManifest(
            origin=StoreOrigin(
                cluster=CLUSTER,
                account=ACCOUNT,
                cluster_key=KEY,
                epoch=Epoch(id=EpochId(b"eeee"), forks=(EARLIER,)),
                gc_horizon=EARLIER,
                purged=Purged(position=LATER, expired_s=1),
            ),
            parts=[("part", 2)],
            data_hash="aa",
        )
    ),
    "backup": Example(
        Manifest(
            cluster_version=1,
            made_by="0.1.0",
            made_at="2026-01-02T03:04:05Z",
            cluster_id=CLUSTER.hex(),
            node_id=NODE.hex(),
            name="n1",
            state_hash="a" * 32,
            other_members=1,
            files=dict.fromkeys(("kvp2p.toml", "store.mdb"), StoredFile(bytes=3, blake2b="b" * 64)),
            values_kept_until_ms=4,
        ),
        lambda manifest: b"".join(manifest.encode().split()),
        partial(decode_manifest, where="saved"),
    ),
}
_CONTENT = KeyContent("d1", 2, [3], {"content-type": "text/css"}, 4)
_MANIFEST = StateManifest({"d/a": SyncedFile("v1", "d1", 2, 3)}, ["", "d"], ["d"], {"eu": "v1"})
_MANIFEST_0_3 = replace(_MANIFEST, prefix=b"app/")
_REPORT = SyncReport({"eu": "v1"}, "refused", {"eu": "v2"}, "waiting", "e1")
_PLAN = StagePlan([PlannedChange("a", "v1", _CONTENT, None)], RollCall(["till"], ["e1"]))
_STAGE = StageRecord(
    format=1,
    rollout="r1",
    owner="o1",
    started_ms=1,
    files="d1",
    stages=["n1"],
    reports="n2",
    bake_s=2,
    has_check=True,
    phase=StagePhase.BAKING,
    plan="d2",
)


def _json_example(record: object) -> Example:
    return Example(record, msgspec.json.encode, msgspec.json.Decoder(type(record)).decode)


# What `sync` and `rollout` store, as JSON.
OF_COMMANDS = {
    name: _json_example(record)
    for name, record in {
        "sync_report_0_3": replace(
            _REPORT, ended={"eu": "v3"}, process="p1", last_refusal=LastRefusal("no", {"eu": "v4"})
        ),
        "sync_directory": DirectoryRecord(
            manifest=_MANIFEST_0_3,
            way_back=WayBack(
                manifest=_MANIFEST_0_3,
                saved={"d/a": SavedFile(StoredContent("old-0", 0o640, 1, 2, b"acl"), "3 4 5")},
                added=["b"],
                folders=["d"],
                is_due=True,
            ),
            is_reload_due=True,
            has_loaded=True,
        ),
        "rollout_plan_0_3": replace(
            _PLAN, roll_call=RollCall(["till"], ["e1"], ["kiosk"]), check_failed=True
        ),
        "rollout_stage_0_3": replace(
            _STAGE,
            rules=StageRules(
                warm_up_s=3,
                closed_max="5%",
                failed_checks_max="4",
                is_repair=True,
                timeout_s=6,
                requires_sites=True,
            ),
            changed="v1",
            bake=BakeTimes(7, 8),
        ),
    }.items()
}
# The same records without the fields that 0.3.0 has added.
OF_COMMANDS_0_2 = {
    "sync_report": _json_example(_REPORT),
    "sync_manifest": _json_example(_MANIFEST),
    "rollout_plan": _json_example(_PLAN),
    "rollout_stage": _json_example(_STAGE),
}
_NAMESPACE, _TOKEN = SYSTEM_ROWS["namespace"].record, SYSTEM_ROWS["token"].record
_TOKEN_0_3 = replace(_TOKEN, names=(), since=0)
SYSTEM_ROWS_0_2 = {
    "namespace_0_2": system_row(replace(_NAMESPACE, quota_bytes=None, quota_keys=None), SPACE),
    "token_0_2": system_row(
        replace(_TOKEN_0_3, write_prefixes=(), provenance=NO_PROVENANCE, rule="", subject=""),
        KEY,
    ),
    "outbox_0_2": meta_value(meta.OUTBOX_TOTALS, OutboxTotals(1, WriteId(b"w" * 24))),
    "sessions_0_2": system_row(replace(SYSTEM_ROWS["sessions"].record, site="")),
    "site_0_2": system_row(sites.SiteRow(RIGHTS, PROVENANCE)),
}
_PRESENT = SYSTEM_ROWS | META_VALUES | COPIES | OF_COMMANDS
EXAMPLES = _PRESENT | OF_COMMANDS_0_2 | SYSTEM_ROWS_0_2
EXAMPLES["token_0_3"] = system_row(_TOKEN_0_3, KEY)
