"""The file with the writes of signed-in tokens, and the questions to the members about it."""

import json
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
import trio
from msgspec import structs
from trio.testing import MockClock

from kvp2p.core.data.system_rows import Token
from kvp2p.core.errors import ConfigError, RequestError
from kvp2p.core.ids import AccountId, NodeId, Version
from kvp2p.core.limits import (
    AUDIT_SEARCHES_MAX,
    AUTHORS_PAGE_MAX,
    DOCUMENT_NAME_CHARS_MAX,
    KEY_BYTES_MAX,
    QUESTION_MS_MAX,
    QUESTIONS_MAX,
    SUBJECT_CHARS_MAX,
)
from kvp2p.runtime.audit import author_questions
from kvp2p.runtime.audit.audit_log import GET_KEY, LINE_BYTES_MAX, PUT_KEY, AuditLog
from kvp2p.runtime.audit.author_questions import AuthorAnswers, AuthorQuestions, Authors
from kvp2p.runtime.audit.authors import LoggedAuthor, find_authors
from kvp2p.runtime.audit.outputs import RotatingFileOutput
from kvp2p.runtime.audit.settings import SIGNED_IN_FILE, AuditSettings
from kvp2p.runtime.tokens.request_policy import GuardedRequest, RequestPolicy
from kvp2p.runtime.tokens.token_limits import SharedRates, TokenRules
from tests.runtime.audit.logs import lines_of, opened
from tests.waiting import until, wait_until

LASTING = Token(b"", "1" * 16, "web", AccountId(bytes(16)), frozenset(), None, 0, 0)
SIGNED_IN = structs.replace(LASTING, name="ci", rule="ci", subject="job")
JOB = LoggedAuthor("ci", "1" * 16, "job", "ci")
MEMBERS = {NodeId(bytes([number]) * 16): f"n{number}" for number in (1, 2, 3)}


def on_virtual_time(test: Callable[[], Awaitable[None]]) -> Callable[[], None]:
    return lambda: trio.run(test, clock=MockClock(autojump_threshold=0))


def version(number: int) -> str:
    return f"{number:040x}"


def write(
    log: AuditLog, token: Token, number: int, key: bytes = b"k", *, is_unverified: bool = False
) -> None:
    policy = RequestPolicy(TokenRules(SharedRates()), log)
    request = GuardedRequest("", token=token, is_unverified=is_unverified)
    policy.admit(request, PUT_KEY)
    policy.record(request, key, 200, Version(bytes.fromhex(version(number))))


@pytest.mark.parametrize(
    ("settings", "in_first", "in_second"),
    [
        ({}, [], ["job"]),
        ({"keys": "writes"}, [None, "job"], ["job"]),
        ({"signed_in_bytes_max": 0}, [], []),
    ],
)
def test_writes_of_signed_in_tokens_have_their_own_file(
    tmp_path: Path, settings: dict[str, object], in_first: list[str | None], in_second: list[str]
) -> None:
    with opened(tmp_path, **settings) as log:
        write(log, LASTING, 1)
        write(log, SIGNED_IN, 2)
        assert not log.logs_for(GET_KEY, SIGNED_IN)
        wait_until(lambda: log.samples()["kvp2p_audit_lines_total"] == len(in_first + in_second))
    for name, subjects in (("audit.log", in_first), (SIGNED_IN_FILE, in_second)):
        assert [line.get("signed_in_as") for line in lines_of(tmp_path / name)] == subjects


def test_node_that_logs_to_stdout_also_keeps_the_file(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with opened(tmp_path, to="stdout") as log:
        write(log, LASTING, 1)
        write(log, SIGNED_IN, 2)
        write(log, SIGNED_IN, 3, is_unverified=True)
        wait_until(lambda: log.samples()["kvp2p_audit_lines_total"] == 4)
    proven, claimed = map(json.loads, capfd.readouterr().out.splitlines())
    assert (proven["signed_in_as"], claimed["claimed_as"]) == ("job", "job")
    assert not {"signed_in_as", "token_id"} & claimed.keys()
    assert find_authors([tmp_path / SIGNED_IN_FILE], map(version, (1, 2, 3))) == {
        version(2): JOB,
        version(3): LoggedAuthor("", "", "job", "ci", is_unverified=True),
    }


def test_longest_key_and_subject_fit_a_line(tmp_path: Path) -> None:
    token = structs.replace(SIGNED_IN, subject="\N{GRINNING FACE}" * SUBJECT_CHARS_MAX)
    with opened(tmp_path) as log:
        write(log, token, 1, b"\x01" * KEY_BYTES_MAX)
        wait_until(lambda: log.samples()["kvp2p_audit_lines_total"])
    assert (tmp_path / SIGNED_IN_FILE).stat().st_size <= LINE_BYTES_MAX
    assert lines_of(tmp_path / SIGNED_IN_FILE)[0]["signed_in_as"].startswith(token.subject[:40])


def test_stop_writes_refuses_only_signed_in_tokens_while_their_file_fails(tmp_path: Path) -> None:
    (tmp_path / SIGNED_IN_FILE).mkdir()
    with opened(tmp_path, when_full="stop_writes") as log:
        write(log, SIGNED_IN, 1)
        wait_until(lambda: log.samples()["kvp2p_audit_failing_processes"])
        write(log, LASTING, 2)
        with pytest.raises(RequestError, match="cannot write its audit log"):
            write(log, SIGNED_IN, 3)


def test_processes_that_share_the_file_rotate_it_once_and_leave_no_gap(tmp_path: Path) -> None:
    outputs = [RotatingFileOutput(tmp_path / "log", 100) for _ in range(2)]
    lines = [b"%09d\n" % number for number in range(35)]
    for number, line in enumerate(lines):
        assert outputs[number % 2].write([line]) == 1
    for output in outputs:
        output.close()
    kept = {file.name: file.read_bytes() for file in tmp_path.iterdir()}
    assert kept == {"log.1": b"".join(lines[20:30]), "log": b"".join(lines[30:])}


def test_file_larger_than_a_search_is_refused() -> None:
    with pytest.raises(ConfigError, match="signed_in_bytes_max must be 0, or from"):
        AuditSettings(signed_in_bytes_max=1 << 30)


async def test_member_finds_authors_until_the_second_rotation(tmp_path: Path) -> None:
    with opened(tmp_path, signed_in_bytes_max=4_096) as log:
        for number in range(60):
            write(log, SIGNED_IN, number)
        await until(lambda: log.samples()["kvp2p_audit_lines_total"] == 60)
    rotated = lines_of(tmp_path / f"{SIGNED_IN_FILE}.1")[0]["version"]
    answers = AuthorAnswers(AuditSettings(), tmp_path)
    found = await answers.answer(f"authors?{version(0)},{rotated},{version(59)}")
    assert found == {rotated: JOB, version(59): JOB}


async def test_member_that_cannot_read_its_file_gives_no_answer(tmp_path: Path) -> None:
    answers = AuthorAnswers(AuditSettings(), tmp_path)
    assert await answers.answer(f"authors?{version(1)}") == {}
    (tmp_path / SIGNED_IN_FILE).mkdir()
    assert await answers.answer(f"authors?{version(1)}") is None


async def test_few_searches_wait_for_a_disk_that_hangs_and_each_one_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    may_end = threading.Event()
    monkeypatch.setattr(author_questions, "find_authors", lambda *_: may_end.wait())
    monkeypatch.setattr(author_questions, "QUESTION_MS_MAX", 50)
    answers = AuthorAnswers(AuditSettings(), tmp_path)
    begun: list[int] = []
    ended: list[int] = []

    async def ask() -> None:
        begun.append(number := len(begun))
        assert await answers.answer(f"authors?{version(1)}") is None
        ended.append(number)

    try:
        async with trio.open_nursery() as nursery:
            for _ in range(AUDIT_SEARCHES_MAX + 1):
                nursery.start_soon(ask)
    finally:
        may_end.set()
    assert ended[0] == AUDIT_SEARCHES_MAX  # the last one did not wait


@on_virtual_time
async def test_silent_member_is_awaited_only_while_an_author_is_missing() -> None:
    async def fetch(member: NodeId, question: str, _: object) -> Authors | None:
        assert len(question) <= DOCUMENT_NAME_CHARS_MAX
        if MEMBERS[member] == "n3":
            await trio.sleep(4)
            return None
        return {version(1): JOB} if MEMBERS[member] == "n2" else {}

    questions = AuthorQuestions(fetch, 1)
    assert (await questions.ask(MEMBERS, [version(1)])).authors == {version(1): JOB}
    assert trio.current_time() == 0
    page = [version(number) for number in range(AUTHORS_PAGE_MAX)]
    assert await questions.ask(MEMBERS, page) == ({version(1): JOB}, ["n3"])


@on_virtual_time
async def test_gateways_leave_room_for_other_questions() -> None:
    asked = []

    async def fetch(member: NodeId, *_: object) -> Authors:
        await trio.lowlevel.checkpoint()
        asked.append(member)
        return {}

    questions = AuthorQuestions(fetch, 4)
    while trio.current_time() < QUESTION_MS_MAX / 1_000 and len(asked) < QUESTIONS_MAX:
        await questions.ask(MEMBERS, [version(1)])
    assert 4 * len(asked) < QUESTIONS_MAX / 3
