"""The documents that members send each other: their limits, and what a faulty member may send."""

import zlib
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest
import trio

from kvp2p.core.edges.contacts import ContactPage, ContactQuery, LastReport
from kvp2p.core.edges.shown import Shown
from kvp2p.core.errors import NodeUnavailable
from kvp2p.core.ids import NodeId
from kvp2p.core.limits import DOCUMENT_BYTES_MAX, MEMBERS_MAX
from kvp2p.runtime.audit.author_questions import AuthorAnswers
from kvp2p.runtime.audit.settings import AuditSettings
from kvp2p.runtime.ipc.member_documents import MemberDocuments, first_that_fits
from kvp2p.runtime.ipc.messages import Query
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.schema.admin_documents import NamespaceStatus, NodeStatus

MEMBER = NodeId(b"m" * 16)


class Loop(NodeClient):
    """Returns each query to the same process, unless `forged` is the answer."""

    def __init__(self) -> None:
        super().__init__("", "api")
        self.forged: bytes | None = None
        self.sender, self.answers = trio.open_memory_channel[bytes](1)

    async def query(self, what: str, member: NodeId | None = None) -> bytes:
        if self.forged is not None:
            return self.forged
        self.on_query(Query(1, what))
        return await self.answers.receive()

    def answer(self, query: Query, document: bytes) -> None:
        assert len(document) <= DOCUMENT_BYTES_MAX
        self.sender.send_nowait(document)


def documents_of(node: Loop, status: NodeStatus | None) -> MemberDocuments:
    async def own_status() -> NodeStatus:
        await trio.lowlevel.checkpoint()
        if status is None:
            raise NodeUnavailable("the node process is down")
        return status

    authors = AuthorAnswers(AuditSettings(), Path("missing"))
    return MemberDocuments(node, own_status, lambda after: {"after": after}, Shown, authors)


async def fetched(status: NodeStatus | None, name: str, kind: type) -> Any:
    documents = documents_of(Loop(), status)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(documents.run)
        found: Any = await documents.fetch(MEMBER, name, kind)
        nursery.cancel_scope.cancel()
    return found


def with_namespaces(count: int) -> NodeStatus:
    random = Random(1)
    namespaces = [
        NamespaceStatus(
            id=random.randbytes(16).hex(),
            title=f"title-{number}",
            keys=2,
            state_hash=random.randbytes(16).hex(),
        )
        for number in range(count)
    ]
    return NodeStatus(name="n1", namespaces=namespaces)


async def test_status_with_two_thousand_namespaces_arrives_whole() -> None:
    status = with_namespaces(2_000)
    assert await fetched(status, "status", NodeStatus) == status


async def test_status_that_is_too_long_keeps_the_sum_of_its_keys() -> None:
    found = await fetched(with_namespaces(5_000), "status", NodeStatus)
    assert (found.name, [namespace.keys for namespace in found.namespaces]) == ("n1", [10_000])


async def test_only_known_documents_are_made() -> None:
    assert await fetched(None, "traffic?after=7", dict) == {"after": 7}
    for name in ("status", "tokens", "traffic?after=soon"):
        assert await fetched(None, name, dict) is None


@pytest.mark.parametrize(
    "forged",
    [
        b"\x02" + zlib.compress(b"{}"),
        b"\x01not zlib",
        b"\x01" + zlib.compress(b"{}")[:-1],
        b"\x01" + zlib.compress(b'{"name":5}'),
        b"\x01" + zlib.compress(b'{"name":"\xff"}'),
        b"\x01" + zlib.compress(b'{"x":' + b"[" * 1_000_000),
        b"\x01" + zlib.compress(b"{}" + b" " * 64 * DOCUMENT_BYTES_MAX),
    ],
    ids=["later format", "garbage", "truncated", "wrong type", "not UTF-8", "deep", "bomb"],
)
async def test_invalid_document_counts_as_none(forged: bytes) -> None:
    node = Loop()
    node.forged = forged
    assert await documents_of(node, None).fetch(MEMBER, "status", NodeStatus) is None


def test_questions_above_the_limit_get_an_empty_answer_at_once() -> None:
    node = Loop()
    documents_of(node, None)
    for number in range(MEMBERS_MAX + 1):
        node.on_query(Query(number, "status"))
    assert node.answers.receive_nowait() == b""


async def test_documents_of_an_earlier_and_a_later_release_are_read() -> None:
    node = Loop()
    report = LastReport("till", b"", 1, 2, 3, 4, "n1", "0.1.0", "", 0)
    page = ContactPage(5, [report], upto=6)
    listened_ms, (listed,), *rest = msgspec.to_builtins(page)
    cases: tuple[tuple[object, object], ...] = (
        ([listened_ms, [[*listed, "later"]], *rest, {"later": 1}], page),
        ([listened_ms, [listed[:10]]], ContactPage(5, [report])),
        ({"name": "n2", "later": 1, "purge": {"later": 1}}, NodeStatus(name="n2")),
    )
    for sent, read in cases:
        node.forged = first_that_fits([sent])
        assert await documents_of(node, None).fetch(MEMBER, "any", type(read)) == read
    assert ContactQuery.parse("contacts?1,2&later=3") == ContactQuery(1, 2)
