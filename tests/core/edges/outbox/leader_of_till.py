"""A leader that judges the batches of one till."""

from typing import Any

from kvp2p.core.data.edges import EdgeRow, edge_put, sessions_key
from kvp2p.core.data.operations import Condition, Delete, Operation, OutboxHead, Put, encode_amount
from kvp2p.core.data.outbox_sessions import sessions_in
from kvp2p.core.data.row import row_body, row_version
from kvp2p.core.data.sites import Rights
from kvp2p.core.state.judge import Judgement, WriteGroup, judge
from tests.core.edges.world import MENU, World

KEY = b"k" * 32
SALE = Put(MENU, b"sold", encode_amount(1), is_atomic=True, is_increment=True)
FAILED = "precondition_failed"


def doomed(number: int = 0) -> Delete:
    """Return a write whose condition fails. Each number gives another message."""
    return Delete(MENU, b"missing %d" % number, Condition.PRESENT, is_atomic=True)


def session_id(number: int) -> bytes:
    return number.to_bytes(16, "big")


def batch(first: int, *writes: Put | Delete, session: int = 1) -> tuple[Operation, ...]:
    return OutboxHead("till", KEY, session_id(session), first, (1,) * len(writes)), *writes


class LeaderOfTill(World):
    def __post_init__(self) -> None:
        super().__post_init__()
        self.set_site("shop", Rights(write=("secrets",), queue=("menu",)))
        self.write(edge_put("till", EdgeRow(KEY, "shop"), None))

    def send(self, first: int, *writes: Put | Delete, session: int = 1) -> list[str]:
        """Return the code of each write that is settled, or "" if it was applied."""
        self.write(*batch(first, *writes, session=session))
        row = self.system_row(sessions_key("till")) or b""
        receipt = sessions_in(row, KEY).receipt(session_id(session), row_version(row))
        settled = filter(receipt.settles, range(first, first + len(writes)))
        return [(receipt.failure_of(number) or ("",))[0] for number in settled]

    def sold(self) -> int:
        with self.store.read() as txn:
            return int(row_body(txn.row(MENU, b"sold") or b"") or 0)

    def judge_group(self, *writes: tuple[Operation, ...], **options: Any) -> Judgement:
        with self.store.read() as txn:
            return judge(txn, WriteGroup(1, txn.tail, writes, self.now().wall_ms, **options))
