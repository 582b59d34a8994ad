"""Asks all members who has written some versions. Each has only the lines of its own clients.

Decides: the question and its answer, and how often a gateway may ask.
Keeps true:
* A member that could not search its files gives no answer. So it is never taken for one whose files
  lack the line.
* The api process searches, and not a gateway. So a search delays no read.
* A member runs one search at a time [I9]. All gateways together use at most half of the questions
  that a member can remember, so `status` and `wait` still get theirs.
In and out: versions in; authors, and the members without an answer, out. The gateway has checked
the token. `runtime/ipc/member_documents.py` carries the questions.
"""

import re
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from pathlib import Path
from typing import Final, NamedTuple

import trio

from kvp2p.core.ids import NodeId, Version, version_ms
from kvp2p.core.limits import AUDIT_SEARCHES_MAX, QUESTION_MS_MAX, QUESTIONS_MAX
from kvp2p.runtime.audit.audit_log import COLLECT_SECONDS
from kvp2p.runtime.audit.authors import LoggedAuthor, find_authors
from kvp2p.runtime.audit.settings import AuditSettings

AUTHORS_QUESTION: Final = "authors?"
_VERSION: Final = re.compile(r"[0-9a-f]{40}")
_RECENT_MS: Final = 2_000  # the line of a younger write may still be in memory; guess

Authors = dict[str, LoggedAuthor]  # by the version, in hex
Fetch = Callable[[NodeId, str, type[Authors]], Awaitable[Authors | None]]


class FoundAuthors(NamedTuple):
    """`silent` has the names of the members that may know further authors."""

    authors: Authors
    silent: list[str]


class AuthorQuestions:
    """Asks for one of a node's `gateways`. `fetch` gets a document of a member."""

    def __init__(self, fetch: Fetch, gateways: int) -> None:
        self._fetch = fetch
        # A member remembers the questions that it asks, and as many that it is asked.
        self._seconds_each = gateways * QUESTION_MS_MAX / 1_000 / (QUESTIONS_MAX // 4)
        self._next_at = 0.0

    async def ask(self, members: Mapping[NodeId, str], versions: Collection[str]) -> FoundAuthors:
        """Ask the members, whose names are given. A question ends after QUESTION_MS_MAX."""
        start_at = max(trio.current_time(), self._next_at)
        self._next_at = start_at + len(members) * self._seconds_each
        await trio.sleep_until(start_at)
        question = AUTHORS_QUESTION + ",".join(versions)
        authors: Authors = {}
        silent = dict(members)

        async def ask_one(member: NodeId) -> None:
            found = await self._fetch(member, question, Authors)
            if found is not None:
                del silent[member]
                authors.update(found)
            if all(version in authors for version in versions):
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for member in members:
                nursery.start_soon(ask_one, member)
        return FoundAuthors(authors, sorted(silent.values()))


class AuthorAnswers:
    """Searches the audit files of this member, whose data directory is given."""

    def __init__(self, settings: AuditSettings, directory: Path) -> None:
        self._files = [directory / name for name in settings.files_with_authors]
        self._one_search = trio.CapacityLimiter(1)
        self._open = 0

    async def answer(self, question: str) -> Authors | None:
        """Return the authors that the files have, or None if they were not searched in time."""
        versions = _VERSION.findall(question)
        if self._open >= AUDIT_SEARCHES_MAX or not versions:
            return None
        self._open += 1
        try:
            with trio.move_on_after(QUESTION_MS_MAX / 1_000):
                newest_ms = version_ms(Version(bytes.fromhex(max(versions))))
                if newest_ms > time.time() * 1_000 - _RECENT_MS:
                    await trio.sleep(5 * COLLECT_SECONDS)
                return await trio.to_thread.run_sync(
                    find_authors,
                    self._files,
                    versions,
                    abandon_on_cancel=True,
                    limiter=self._one_search,
                )
        except OSError:
            return None
        finally:
            self._open -= 1
        return None
