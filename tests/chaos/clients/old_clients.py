"""The clients of an earlier release: its `kvp2p.Client` with a mirror, its command, its `Replica`.

Each runs in a process of its own, and has a session in the history. So the usual checkers judge it.
Keeps true: the run ends if an old client crashes. The journal gets an alarm if a node rejects its
request as invalid. After the upgrade, each of them must work at every node. Only a `Replica` may
fail then, with an error that says to upgrade.
"""

import base64
import json
import os
import random
import subprocess
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, cast

import trio

from kvp2p.client import Found, KeyInfo, KeyPage, OutcomeUnknown, RequestFailed
from kvp2p.schema.response import Response
from kvp2p.tools import failures
from scripts.programs.failures import CannotError
from scripts.programs.other_commits import python_of
from scripts.programs.outcome_client import Acked, OutcomeClient, Refused, Unknown, WriteOutcome
from tests.chaos.clients.client_sessions import LASTING, PAUSE_SECONDS_MAX, Session
from tests.chaos.clients.linearizable_reads import read_key, stored_metadata
from tests.chaos.final_state import WAIT_SECONDS_MAX
from tests.chaos.target_cluster import POLL_SECONDS, TargetCluster
from tests.simulator.history import ABSENT_CONTENT, Measured, Read, content_of

OLD_CLIENTS: Final = "old clients: "  # the names of `Measured` records begin with this
_CLIENT_SESSION, _COMMAND_SESSION, _REPLICA_SESSION = 201, 202, 203
_INVALID: Final = (400, 405, 406, 411, 415, 417, 422, 426, 501)  # no fault causes these statuses
_COMMAND_SECONDS_MAX: Final = 20.0  # a command retries for 10 s, and then a write takes up to 6 s
_MIRRORED: Final = LASTING[::4]  # the keys that are compared
_APPLICATION: Final = Path(__file__).with_name("old_application.py")

# Calls a method of `old_application.Application`. Raises RequestFailed and OutcomeUnknown.
Call = Callable[..., Awaitable[Any]]


class _OldClient:
    """The methods of `OutcomeClient` that an old session uses, for one node."""

    def __init__(self, call: Call, url: str) -> None:
        self._call = partial(call, url=url)

    async def get(self, _: str, key: bytes | str, **options: object) -> Found | None:
        found = await self._call("find", key=os.fsdecode(key), **options)
        if found is None:
            return None
        value, version, metadata = found
        headers = [
            (b"kv-version", version.encode()),
            (b"kv-metadata", json.dumps(metadata).encode()),
        ]
        return Found(Response(200, headers, bytes.fromhex(value)))

    async def list_keys(
        self, _: str, prefix: bytes | str, limit: int, cursor: str | None, **options: object
    ) -> KeyPage:
        keys, cursor = await self._call(
            "list_page", prefix=os.fsdecode(prefix), limit=limit, cursor=cursor, **options
        )
        return KeyPage(tuple(KeyInfo(name, version) for name, version in keys), cursor)

    async def put(
        self,
        _: str,
        key: str,
        value: bytes,
        metadata: object,
        *,
        if_match: str | None,
        if_none_match: bool,
        expires_in_s: int | None,
    ) -> WriteOutcome:
        return await self._write(
            "put",
            key=key,
            value=value.hex(),
            metadata=metadata,
            if_version=if_match,
            if_exists=False if if_none_match else None,
            expires_in_s=expires_in_s,
        )

    async def delete(self, _: str, key: str) -> WriteOutcome:
        return await self._write("delete", key=key)

    async def write_atomically(self, _: str, operations: Sequence[object]) -> WriteOutcome:
        return await self._write("write", operations=operations)

    async def _write(self, method: str, **parameters: object) -> WriteOutcome:
        try:
            return Acked(*await self._call(method, **parameters))
        except RequestFailed as error:
            return Refused(error.status, error.code, error.message)
        except OutcomeUnknown as error:
            return Unknown(error.reason)


class _ClientSession(Session):
    """Does one call at a time, because its application has one thread."""

    def _weights(self) -> dict[Callable[[], Awaitable[None]], int]:
        weights = super()._weights()
        del weights[self._put_many], weights[self._write_batch]
        return weights


class _CommandSession(Session):
    """Puts, gets and deletes with the command."""

    SEND_MS_MAX = round(1_000 * _COMMAND_SECONDS_MAX)
    PAUSE_S_MAX = 2.0  # each command starts a Python

    def _weights(self) -> dict[Callable[[], Awaitable[None]], int]:
        return {
            self._put_own: 4,
            self._read_own: 3,
            self._read_elsewhere: 2,
            self._read_linearizably: 1,
            self._delete: 1,
        }


class OldClients:
    """The clients of the release in `checkout`. `namespace` is an id."""

    def __init__(self, target: TargetCluster, checkout: Path, namespace: str, seed: int) -> None:
        self._target = target
        self._python = python_of(checkout)
        self._namespace = namespace
        self._random = random.Random(f"{seed}/old clients")
        self._nodes = {name: target.cluster.node(name) for name in target.names + target.edges}
        self._environment = {**os.environ, "KVP2P_TOKEN": target.cluster.token}
        self._counts: Counter[str] = Counter()

    @asynccontextmanager
    async def working(self) -> AsyncIterator[None]:
        """Work during the block, which upgrades the cluster. Then try each client at each node."""
        ended = trio.Event()
        async with self._application("Client") as client, self._application("Replica") as replica:
            members = [self._nodes[name].url for name in self._target.names]
            await client("start_mirror", urls=members, prefix="shared/")
            sessions = (
                self._session(_ClientSession, _CLIENT_SESSION, client),
                self._session(_CommandSession, _COMMAND_SESSION, self._command),
            )
            async with trio.open_nursery() as nursery:
                for session in sessions:
                    nursery.start_soon(session.run, ended)
                nursery.start_soon(self._keep_reading_stores, replica, ended)
                yield
                ended.set()
            await self._try_everywhere(client, replica)
        journal = self._target.journal
        for what, count in sorted(self._counts.items()):
            journal.add(Measured(journal.now_ns(), "", OLD_CLIENTS + what, count, 0))

    def _clients(self, call: Call, names: Iterable[str]) -> Mapping[str, OutcomeClient]:
        clients = {name: _OldClient(call, self._nodes[name].url) for name in names}
        return cast("Mapping[str, OutcomeClient]", clients)

    def _session(self, kind: type[Session], number: int, call: Call) -> Session:
        clients = self._clients(call, self._nodes)
        return kind(number, self._namespace, clients, self._target.journal, self._random)

    def _alarm(self, kind: str, text: str) -> None:
        self._target.journal.add_alarm(f"the old {kind}", "upgrade", text)

    # --- processes

    @asynccontextmanager
    async def _application(self, kind: str) -> AsyncIterator[Call]:
        """Run `old_application.py` during the block. If it ends, its calls raise CannotError."""
        log = self._target.cluster.directory / f"old-{kind}.log"
        with log.open("wb") as errors:
            process = await trio.lowlevel.open_process(
                [self._python, "-P", _APPLICATION, self._namespace],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                env=self._environment,
            )
        calls, answers = process.stdin, process.stdout
        assert calls is not None
        assert answers is not None

        async def call(method: str, **parameters: object) -> Any:
            await calls.send_all(json.dumps([method, parameters]).encode() + b"\n")
            line = bytearray()
            while not line.endswith(b"\n"):
                if not (data := await answers.receive_some()):
                    raise CannotError(f"the old {kind} has crashed in `{method}`; see {log}")
                line += data
            return self._result(kind, method, json.loads(line))

        async with calls, answers:
            try:
                yield call
            finally:
                process.kill()
                with trio.CancelScope(shield=True):
                    await process.wait()

    def _result(self, kind: str, method: str, answer: Mapping[str, Any]) -> Any:
        if "unknown" in answer:
            raise OutcomeUnknown(answer["unknown"])
        if "failed" in answer:
            error = RequestFailed(*answer["failed"])
            if error.status in _INVALID:
                self._alarm(kind, f"`{method}` got {error.status} {error.code}: {error}")
            raise error
        is_write = method in ("put", "delete", "write")
        self._counts[f"{kind} {'writes' if is_write else 'reads'}"] += 1
        return answer["result"]

    async def _run_command(self, url: str, *words: str) -> subprocess.CompletedProcess[bytes]:
        """Run the command. If it takes too long, kill it, and report an unknown outcome."""
        with trio.move_on_after(_COMMAND_SECONDS_MAX):
            return await trio.run_process(
                [self._python, "-P", "-m", "kvp2p", *words, "--json"],
                env={**self._environment, "KVP2P_URL": url},
                capture_stdout=True,
                capture_stderr=True,
                check=False,
            )
        return subprocess.CompletedProcess(words, failures.UNKNOWN, b"", b"no answer in time")

    async def _command(self, method: str, url: str, key: str, **options: Any) -> Any:
        """Do with the command what the application does for `find`, `put` and `delete`."""
        words = ["get" if method == "find" else method, self._namespace, key]
        if "value" in options:
            words.append(bytes.fromhex(options["value"]).decode())
        if options.get("metadata"):
            words += ["--metadata", json.dumps(options["metadata"], separators=(",", ":"))]
        if options.get("min_version"):
            words += ["--min-version", options["min_version"]]
        if options.get("linearizable"):
            words.append("--linearizable")
        done = await self._run_command(url, *words)
        text = (done.stdout + done.stderr).decode(errors="replace")
        answer: dict[str, Any] = {"failed": ["unavailable", text, 0]}
        if not done.returncode:
            answer = {"result": _result_in(json.loads(done.stdout))}
        elif done.returncode == failures.NOT_FOUND and key in text:
            answer = {"result": None}
        elif done.returncode == failures.UNKNOWN and method != "find":
            answer = {"unknown": text}
        elif done.returncode == failures.USAGE or "Traceback" in text:
            raise CannotError(f"the old command `{' '.join(words)}` has failed: {text}")
        return self._result("command", method, answer)

    # --- stores

    async def _keep_reading_stores(self, replica: Call, ended: trio.Event) -> None:
        draw = self._random
        while not ended.is_set():
            with suppress(RequestFailed):
                await self._read_store(
                    replica, draw.choice(list(self._nodes)), draw.choice(LASTING)
                )
            await trio.sleep(draw.uniform(0, PAUSE_SECONDS_MAX))

    async def _read_store(self, replica: Call, name: str, key: str) -> None:
        """Read a key with the old `Replica`, and record it. Raises RequestFailed."""
        journal = self._target.journal
        began_ns, disk = journal.now_ns(), journal.disks[name]
        found = await replica(
            "find_in_replica", directory=str(self._nodes[name].directory), key=key
        )
        # While a disk is replaced, the read may be from the old one or from the new one.
        is_same_disk = disk == journal.disks[name] and not self._target.locks["disk"].locked()
        version, content = None, ABSENT_CONTENT
        if found is not None:
            value, version, metadata = found
            content = content_of(bytes.fromhex(value), stored_metadata(metadata))
        journal.add(
            Read(
                at_ns=journal.now_ns(),
                node=name,
                disk=disk,
                namespace=self._namespace,
                key=key.encode().hex(),
                version=version,
                content=content,
                session=_REPLICA_SESSION if is_same_disk else 0,
                began_ns=began_ns,
            )
        )

    # --- after the upgrade

    async def _try_everywhere(self, client: Call, replica: Call) -> None:
        async with trio.open_nursery() as nursery:
            for name in self._nodes:
                nursery.start_soon(self._write_and_read, "command", self._command, name)
                await self._write_and_read("Client", client, name)
                await self._insist("Replica", name, partial(self._read_if_possible, replica, name))
        stale = list(_MIRRORED)  # other clients still write, so each key must be equal only once
        member = self._target.names[0]

        async def compare_mirror() -> str:
            stale[:] = await client("stale_in_mirror", url=self._nodes[member].url, keys=stale)
            return f"it lacks the newest value of {stale[0]}" if stale else ""

        await self._insist("mirror", member, compare_mirror)
        self._counts["keys compared in the mirror"] = len(_MIRRORED) - len(stale)

    async def _insist(self, kind: str, name: str, attempt: Callable[[], Awaitable[str]]) -> None:
        """Repeat an attempt until it returns no problem. Or record an alarm."""
        deadline = trio.current_time() + WAIT_SECONDS_MAX
        while True:
            try:
                problem = await attempt()
            except RequestFailed as error:
                problem = str(error)
            if not problem:
                return
            if trio.current_time() > deadline:
                self._alarm(kind, f"it fails at {name} after the upgrade: {problem}")
                return
            await trio.sleep(POLL_SECONDS)

    async def _write_and_read(self, kind: str, call: Call, name: str) -> None:
        """Repeat the read by itself: a busy edge may lag behind each new write for too long."""
        clients = self._clients(call, [name])
        key = f"probe/{name}"
        writer = _CommandSession(0, self._namespace, clients, self._target.journal, self._random)

        async def write() -> str:
            outcome = await writer.put(key)
            return "" if isinstance(outcome, Acked) else str(outcome)

        async def read() -> str:
            await read_key(self._target.journal, name, clients[name], self._namespace, key.encode())
            return ""

        await self._insist(kind, name, write)
        await self._insist(kind, name, read)

    async def _read_if_possible(self, replica: Call, name: str) -> str:
        try:
            await self._read_store(replica, name, LASTING[0])
        except RequestFailed as error:
            if self._target.cluster.node(name).checkout or "upgrade" not in error.message.lower():
                raise
            self._counts["stores too new for the Replica"] += 1
        return ""


def _result_in(document: Mapping[str, Any]) -> list[object]:
    """Return the output of `get`, `put` or `delete` in the form of the application."""
    if "value" not in document:
        return [document["version"], document["visible"]]
    text = document["value"]
    value = base64.b64decode(text) if document.get("base64") else text.encode()
    return [value.hex(), document["version"], document["metadata"]]
