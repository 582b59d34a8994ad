"""The documents that members send each other over the links, such as their status and traffic.

Decides: the names and the encoding of these documents: a byte for the format, then JSON,
compressed with zlib.
Keeps true:
* Only members have links, and they hold all data anyway. So a question has no token. The node that
  asks has checked the token of its caller.
* Members of two releases read each other's documents. A reader skips unknown fields, and a new
  field has a default. A document with an unknown name or format counts as no answer.
* The size of a document is limited before and after it is unpacked [I9]. A status that is too long
  keeps its totals, and leaves out its lists.
* Documents are made here, and not in the node process, where a long status would delay writes.
In and out: queries of the node process in, documents out. `core/member/membership/questions.py`
finds the way to a member.
"""

import re
import zlib
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from typing import Final

import msgspec
import trio
from msgspec import structs

from kvp2p.core.edges.contacts import ContactPage
from kvp2p.core.edges.shown import Shown
from kvp2p.core.errors import KvError
from kvp2p.core.ids import NodeId
from kvp2p.core.limits import DOCUMENT_BYTES_MAX, MEMBERS_MAX
from kvp2p.runtime.audit.author_questions import AUTHORS_QUESTION, AuthorAnswers
from kvp2p.runtime.ipc.messages import Query
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.schema.admin_documents import NamespaceStatus, NodeStatus

_NAME: Final = re.compile(r"status|traffic(?:\?after=(\d{1,12}))?", re.ASCII)
# While no publisher runs, the node process asks for this document instead of `contacts`. The number
# says for how many ms the member has had no contacts.
_NO_CONTACTS: Final = re.compile(r"no-contacts\?(\d{1,15})", re.ASCII)
_UNPACKED_BYTES_MAX: Final = 32 * DOCUMENT_BYTES_MAX  # zlib shrinks a status to about a sixth
_FORMAT: Final = b"\x01"


def travels_over_links(path: str) -> bool:
    """Return whether a path below /admin/v1/, with its query, is the name of such a document."""
    return _NAME.fullmatch(path) is not None


async def fetch_document[T](node: NodeClient, member: NodeId, name: str, kind: type[T]) -> T | None:
    """Ask a member for a document, through the node process. Return None without a valid one."""
    try:
        packed = await node.query(name, member)
        if not packed.startswith(_FORMAT):
            return None
        unpacker = zlib.decompressobj()
        text = unpacker.decompress(packed[len(_FORMAT) :], _UNPACKED_BYTES_MAX)
        return msgspec.json.decode(text, type=kind) if unpacker.eof else None
    except KvError, zlib.error, ValueError, RecursionError, msgspec.DecodeError:
        return None


class MemberDocuments:
    """Fetches the documents of other members, and makes those of this one."""

    def __init__(
        self,
        node: NodeClient,
        status: Callable[[], Awaitable[NodeStatus]],
        traffic: Callable[[int], object],
        shown: Callable[[], Shown],
        authors: AuthorAnswers,
    ) -> None:
        self._authors = authors
        self._node = node
        self._status = status
        self._traffic = traffic
        self._shown = shown
        self._sender, self._queries = trio.open_memory_channel[Query](MEMBERS_MAX)
        node.on_query = self._on_query

    async def fetch[T](self, member: NodeId, name: str, kind: type[T]) -> T | None:
        """Return a document of a member, or None if the links bring no valid one."""
        return await fetch_document(self._node, member, name, kind)

    def _on_query(self, query: Query) -> None:
        try:
            self._sender.send_nowait(query)
        except trio.WouldBlock:
            self._node.answer(query, b"")

    async def run(self) -> None:
        """Answer the questions of other members until cancelled. A search delays no other one."""
        async with trio.open_nursery() as searches:
            async for query in self._queries:
                if query.what.startswith(AUTHORS_QUESTION):
                    searches.start_soon(self._answer_with_authors, query)
                    continue
                document = b""
                with suppress(KvError):  # the asking node reports that this one does not answer
                    document = await self._make(query.what)
                self._node.answer(query, document)

    async def _answer_with_authors(self, query: Query) -> None:
        authors = await self._authors.answer(query.what)
        self._node.answer(query, b"" if authors is None else first_that_fits([authors]))

    async def _make(self, name: str) -> bytes:
        if found := _NO_CONTACTS.fullmatch(name):
            return first_that_fits([ContactPage(int(found[1]), [], shown=self._shown())])
        found = _NAME.fullmatch(name)
        if found is None:
            return b""
        if name == "status":
            return first_that_fits(_ever_shorter(await self._status()))
        return first_that_fits([self._traffic(int(found[1] or 0))])


def first_that_fits(documents: Iterable[object]) -> bytes:
    """Return the first document that fits into a message, packed, or else b""."""
    for text in map(msgspec.json.encode, documents):
        if len(text) <= _UNPACKED_BYTES_MAX:
            packed = _FORMAT + zlib.compress(text)
            if len(packed) <= DOCUMENT_BYTES_MAX:
                return packed
    return b""


def _ever_shorter(status: NodeStatus) -> Iterator[NodeStatus]:
    """Yield ever shorter forms of a status: whole, with namespaces summed, and without accounts."""
    yield status
    total = NamespaceStatus(
        title=f"all {len(status.namespaces)} namespaces",
        keys=sum(namespace.keys for namespace in status.namespaces),
        rows=sum(namespace.rows for namespace in status.namespaces),
    )
    if len(status.namespaces) == 1:  # it may be a sum already
        total = status.namespaces[0]
    yield structs.replace(status, namespaces=[total])
    yield structs.replace(status, namespaces=[total], accounts=[], namespace_quotas=[])
