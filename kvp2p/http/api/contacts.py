"""Collects the contacts of all members, for the lists of edges and for waits.

Decides: when the members are asked. Each question also lists the open waits of this member.
Keeps true: all requests share the rounds, so the members get at most ten questions a second from
this one, however many requests wait. Without a request, no member is asked.
In and out: pages of contacts in; `MemberContacts` out. `core/edges/contacts.py` joins the pages.
"""

import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Final

import trio

from kvp2p.core.edges.contacts import ContactBook, ContactPage, MemberContacts
from kvp2p.core.edges.events import Awaited
from kvp2p.core.ids import NamespaceId, NodeId, Version
from kvp2p.store.reads.replica import Replica

_ASKING_S: Final = 3.0  # for all pages of a member; guess
LEADER_MS: Final = 2_000  # to learn whether this node has all writes; more than an election takes
_ROUND_S_MIN: Final = 0.1
_ROUND_S_PER_MEMBER: Final = 0.02  # so the rounds use a tenth of QUESTIONS_MAX

FetchPage = Callable[[NodeId, str, type[ContactPage]], Awaitable[ContactPage | None]]


class ContactCollector:
    """Asks all members in rounds. Times are those of trio."""

    def __init__(self, replica: Replica, fetch: FetchPage) -> None:
        self.fetch = fetch
        self._replica = replica
        self._book = ContactBook()
        self._asking = trio.Lock()
        self._answers: list[MemberContacts] = []
        self._began_at = -math.inf
        self._awaited: list[Awaited] = []

    @contextmanager
    def calling(self, awaited: Awaited) -> Iterator[None]:
        """Let the rounds of this block make the members call for reports."""
        self._awaited.append(awaited)
        try:
            yield
        finally:
            self._awaited.remove(awaited)

    async def answers(self, since: float) -> list[MemberContacts]:
        """Return the answers of a round that has begun at this time or later."""
        async with self._asking:
            if self._began_at < since:
                pause_s = max(_ROUND_S_MIN, _ROUND_S_PER_MEMBER * len(self._answers))
                await trio.sleep_until(self._began_at + pause_s)
                began_at = trio.current_time()
                self._answers = await self._ask_members()
                self._began_at = began_at
            return self._answers

    async def _ask_members(self) -> list[MemberContacts]:
        began_ms = _now_ms()
        with self._replica.view() as view:
            members = view.transaction.members
        latest: dict[NamespaceId, Version] = {}
        for wait in self._awaited:
            latest[wait.namespace] = max(wait.version, latest.get(wait.namespace, wait.version))
        awaited = [Awaited(*pair) for pair in latest.items()]

        async def ask(member: NodeId) -> None:
            while page := await self.fetch(
                member, self._book.query(member, awaited).name(), ContactPage
            ):
                self._book.add(member, page, _now_ms())
                if not page.has_more:
                    return

        async with trio.open_nursery() as nursery:
            nursery.cancel_scope.relative_deadline = _ASKING_S
            for member in members:
                nursery.start_soon(ask, member.node)
        return self._book.answers(members, began_ms, _now_ms())


def _now_ms() -> int:
    return int(trio.current_time() * 1_000)
