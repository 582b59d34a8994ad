"""Planted bugs of counters and quotas. The leader judges a write by a wrong view of its data."""

from kvp2p.core.data.operations import Put
from kvp2p.core.data.row import encode_plain_row
from kvp2p.core.data.system_rows import Quota, account_key, encode_account
from kvp2p.core.state.judge import Judgement, WriteGroup
from kvp2p.core.state.store_port import ReadTransaction, Usage
from tests.simulator.observers.store_inspection import namespaces_in
from tests.simulator.planted_bugs.bucket_bugs import changed_view
from tests.simulator.world.host import Host


class CounterForgotten(Host):
    """An increment begins at zero unless the tail has its counter [C9]."""

    def judge(self, txn: ReadTransaction, group: WriteGroup) -> Judgement:
        puts = [put for write in group.writes for put in write if isinstance(put, Put)]
        counters = {put.row_key for put in puts if put.is_increment}
        read = txn.ignoring_losses().row
        view = changed_view(txn, row=lambda *at: None if at in counters else read(*at))
        return super().judge(view, group)


class UsageOfLastSecond(Host):
    """A leader checks quotas against a usage that is up to a second old [I5]."""

    _second = 0
    _usage = Usage()

    def judge(self, txn: ReadTransaction, group: WriteGroup) -> Judgement:
        if self._second != group.wall_ms // 1_000:
            self._second, self._usage = group.wall_ms // 1_000, txn.usage(txn.identity.account)
        return super().judge(changed_view(txn, usage=lambda _: self._usage), group)


class QuotaOfNeighbour(Host):
    """A leader applies the quota of one namespace to its whole account [I10]."""

    def judge(self, txn: ReadTransaction, group: WriteGroup) -> Judgement:
        read, own = txn.ignoring_losses().row, account_key(txn.identity.account)
        for stored in namespaces_in(txn.ignoring_losses()):
            if stored.has_quota:
                value = encode_account("first", Quota(stored.quota_bytes, stored.quota_keys))
                rows = {own: encode_plain_row(value, txn.position)}
                view = changed_view(txn, row=lambda *at: rows.get(at[1]) or read(*at))  # noqa: B023
                return super().judge(view, group)
        return super().judge(txn, group)
