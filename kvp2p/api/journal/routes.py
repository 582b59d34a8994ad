"""The routes under /admin/v1/leader/journal.

Decides: the JSON of a step. A client repeats its request until `more` is false:

    {"rows": [...], "upto": version, "more": true, "epoch": id, "journal_rows": 9, "last": version}

Keeps true
* I9. A request handles one slice of the journal. The first requests may return no rows, because the
  whole journal must be read once.
* Merging removes nothing. The client removes the rows up to `upto` when it has shown their results.
In and out: requests of an admin of the cluster in, JSON out.
"""

from __future__ import annotations

from functools import partial
from typing import Final

import trio
from starlette.requests import Request
from starlette.responses import Response
from xxhash import xxh3_64_hexdigest

from kvp2p.api.admin_cluster import empty_response, parse_hex
from kvp2p.api.cluster_permissions import ClusterPermissions
from kvp2p.api.journal.index import JournalIndex, last_version, slice_after, stamp_of
from kvp2p.api.journal.merge import SliceMerge
from kvp2p.api.journal.verdicts import Result, RowJudge, Verdict, namespace_in
from kvp2p.api.json_responses import begin_write, json_response, outcome_response, read_object
from kvp2p.api.request_guard import guarded
from kvp2p.core.data.entry import is_tombstone, row_version
from kvp2p.core.data.hybrid_clock import stamp_wall_ms
from kvp2p.core.data.log_entry import KeyedRow
from kvp2p.core.data.operations import Ending
from kvp2p.core.data.system_rows import TOKEN_PREFIX, Permission, namespace_key, namespace_of_key
from kvp2p.core.transaction.store_port import ReadTransaction
from kvp2p.errors import RequestError
from kvp2p.ids import SYSTEM_NAMESPACE, VERSION_BYTES, VERSION_ZERO, NamespaceId, Version
from kvp2p.limits import WRITE_DEADLINE_MS
from kvp2p.runtime.node_client import NodeClient
from kvp2p.wire.local_messages import ForgetJournal

_INDEX_SECONDS_MAX: Final = 0.5  # for one request; a relayed request may take 2 s
_TOKEN_ID_CHARS: Final = 16  # the public part of the hash of a token
_SKIPPED: Final = Verdict(Result.SUPERSEDED, "the journal of another node has a newer write")


class JournalRoutes:
    """Lists, merges and removes the rows of this node's journal."""

    def __init__(self, permissions: ClusterPermissions, node: NodeClient) -> None:
        self._permissions = permissions
        self._replica = permissions.replica
        self._node = node
        self._index: JournalIndex | None = None
        self._merging = trio.Lock()

    async def show(self, request: Request) -> Response:
        """Return the rows after the version `after`, each with what a merge would do now."""
        self._permissions.require(request, Permission.ADMIN)
        after = _parse_version(request.query_params.get("after", VERSION_ZERO.hex()))
        index, rows = await self._slice(after)
        with self._replica.view() as view:
            judge = self._judge(index, view.transaction, includes_old=False)
            verdicts = {one: judge.verdict(one) for one in rows}
        return self._step(index, after, verdicts)

    async def merge(self, request: Request) -> Response:
        """Merge the oldest rows of the journal, and return what has happened to each.

        The rows whose ids are in `skip` count as superseded: another node's journal has newer ones.
        """
        self._permissions.require(request, Permission.ADMIN)
        fields = await read_object(request)
        includes_old, skipped = fields.get("include_old", False), fields.get("skip", [])
        if not isinstance(skipped, list):
            raise RequestError("bad_request", "skip must be a list of the ids of rows")
        if not isinstance(includes_old, bool):
            raise RequestError("bad_request", "include_old must be true or false")
        begin_write(request)
        async with self._merging:
            index, rows = await self._slice(VERSION_ZERO)
            judge_in = partial(self._judge, index, includes_old=includes_old)
            open_rows = [one for one in rows if _id_of(one) not in skipped]
            merge = SliceMerge(self._replica, self._node, judge_in, open_rows)
            if rows:
                guarded(request).subject = row_version(rows[-1][2]).hex()
                if (outcome := await merge.run()).ending is not Ending.ACKED:
                    return outcome_response(outcome)
        verdicts = {one: merge.verdicts.get(one, _SKIPPED) for one in rows}
        return self._step(index, VERSION_ZERO, verdicts)

    async def forget(self, request: Request) -> Response:
        """Remove the rows up to the version `upto`, unless the node has left `epoch` since."""
        self._permissions.require(request, Permission.ADMIN)
        fields = await read_object(request)
        upto = _parse_version(fields.get("upto"))
        guarded(request).subject = upto.hex()
        with self._replica.view() as view:
            epoch = view.transaction.epoch.id.hex()
        if fields.get("epoch") != epoch:
            # The journal may have got rows that the client has not seen.
            raise RequestError("bad_request", f"the epoch is {epoch} now; list the journal again")
        begin_write(request)
        command = partial(ForgetJournal, upto=upto)
        return empty_response(await self._node.admin_command(command, WRITE_DEADLINE_MS))

    async def _slice(self, after: Version) -> tuple[JournalIndex, list[KeyedRow]]:
        """Work on the index for a moment. Return it, and the next rows if it is complete."""
        deadline = trio.current_time() + _INDEX_SECONDS_MAX
        while True:
            with self._replica.view() as view:
                txn = view.transaction
                if not txn.bootstrapped:
                    raise RequestError("not_ready", "this node is still copying the cluster's data")
                if self._index is None or not self._index.is_valid(txn):
                    self._index = JournalIndex(txn)
                index = self._index
                if index.is_complete:
                    return index, slice_after(txn, after)
                index.advance(txn)
            if trio.current_time() > deadline and not index.is_complete:
                return index, []
            await trio.lowlevel.checkpoint()

    def _judge(self, index: JournalIndex, txn: ReadTransaction, *, includes_old: bool) -> RowJudge:
        return RowJudge(txn, index, self._replica.now(), includes_old=includes_old)

    def _step(
        self, index: JournalIndex, after: Version, verdicts: dict[KeyedRow, Verdict]
    ) -> Response:
        upto = max((row_version(row) for _, _, row in verdicts), default=after)
        with self._replica.view() as view:
            txn = view.transaction
            if index is not self._index or not index.is_valid(txn):
                self._index = None
                raise RequestError("unavailable", "this node has changed its epoch; retry")
            last = last_version(txn)
            return json_response(
                {
                    "rows": [_row_as_json(txn, index, *pair) for pair in verdicts.items()],
                    "upto": upto.hex(),
                    "more": upto < last,
                    "epoch": txn.epoch.id.hex(),
                    "journal_rows": txn.journal_size,
                    "last": last.hex(),
                }
            )


def _parse_version(value: object) -> Version:
    return Version(parse_hex(value, VERSION_BYTES, "version"))


def _id_of(keyed_row: KeyedRow) -> str:
    namespace, key, row = keyed_row
    return xxh3_64_hexdigest(row_version(row) + namespace + key)


def _row_as_json(
    txn: ReadTransaction, index: JournalIndex, keyed_row: KeyedRow, verdict: Verdict
) -> dict[str, object]:
    """Return a row as the API shows it. `kind` is `key`, `namespace` or `system`."""
    namespace, key, row = keyed_row
    kind = "key"
    if namespace == SYSTEM_NAMESPACE:
        described = namespace_of_key(key)
        kind, namespace = ("system", namespace) if described is None else ("namespace", described)
        if key.startswith(TOKEN_PREFIX):
            key = key[: len(TOKEN_PREFIX) + _TOKEN_ID_CHARS]
    return {
        "id": _id_of(keyed_row),
        "time_ms": stamp_wall_ms(stamp_of(row)),
        "kind": kind,
        "namespace_id": None if kind == "system" else namespace.hex(),
        "namespace": _title_of(txn, index, namespace),
        "key": None if kind == "namespace" else key.decode("utf-8", "replace"),
        "deleted": is_tombstone(row),
        "version": row_version(row).hex(),
        "result": verdict.result,
        "reason": verdict.reason,
    }


def _title_of(txn: ReadTransaction, index: JournalIndex, namespace: NamespaceId) -> str | None:
    stored = txn.row(SYSTEM_NAMESPACE, namespace_key(namespace))
    found = namespace_in(namespace, stored or index.namespaces.get(namespace))
    return None if found is None else found.title
