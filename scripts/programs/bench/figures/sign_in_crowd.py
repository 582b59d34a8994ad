"""Many pods sign in at once; a sign-in among many tokens; the sign-out of a subject with many."""

import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

import trio

from kvp2p import AsyncClient
from kvp2p.client.tokens.sign_in import jwt_form
from kvp2p.testing import LocalCluster, LocalNode
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.results import Figure, Row, Spread, at_most, run_async
from scripts.programs.jwt_signer import JwtSigner

ROUND_TRIP_MS = 150
_AUDIENCE = "bench"
_AT_ONCE = 32  # of the sign-ins that only fill the store
_TIMED = 100  # successive sign-ins of which the mean is taken


class _Staff:
    """A cluster with a rule for all subjects of one issuer."""

    def __init__(self, cluster: LocalCluster, folder: Path) -> None:
        self._cluster = cluster
        self._folder = folder
        self._signer = signer = JwtSigner()
        self._admin = admin = cluster.client(cluster.leader())
        admin.create_namespace("bench")
        admin.put("bench", "key", "value")
        rule = {"issuer": signer.issuer, "audience": _AUDIENCE, "keys": signer.key_set}
        rights = {"permissions": ["read"], "namespaces": ["bench"], "claims": {"team": "shop"}}
        for name in ("pods", "others"):
            admin.admin("POST", "/trust", {**rule, **rights, "name": name, "tokens_max": 10_000})

    def _jwt(self, subject: str) -> str:
        return self._signer.sign(_AUDIENCE, sub=subject, team="shop")

    async def start_pods(self, node: LocalNode, count: int) -> None:
        """Let pods with the default settings sign in at the same moment, and read a key."""
        (file := self._folder / "jwt").write_text(self._jwt("web"))

        async def run_pod() -> None:
            async with AsyncClient(node.url, jwt_file=file, rule="pods") as client:
                await client.get("bench", "key")

        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(run_pod)

    def sign_in(self, rule: str, subject: str, count: int, at_once: int) -> None:
        url = f"{self._cluster.urls[0]}/sign-in/{rule}"
        form = urlencode(jwt_form(self._jwt(subject))).encode()
        opener = build_opener(ProxyHandler({}))

        def once(_: int) -> None:
            with opener.open(url, form, timeout=60) as response:
                response.read()

        with ThreadPoolExecutor(at_once) as pool:
            list(pool.map(once, range(count)))

    def sign_out(self, subject: str) -> None:
        self._admin.admin("POST", "/sign-out", {"name": subject})


def _seconds(work: Callable[..., object], *arguments: object) -> float:
    began = time.monotonic()
    work(*arguments)
    return time.monotonic() - began


def _crowd_s(folder: Path, pods: int) -> float:
    with LocalCluster(3) as cluster:
        staff = _Staff(cluster, folder)
        far = next(node for node in cluster.members if node != cluster.leader())
        cluster.wait_until_current()
        cluster.delay(far, ms=ROUND_TRIP_MS // 2)
        return _seconds(run_async, staff.start_pods, far, pods)


def _among_many(folder: Path, many: int) -> tuple[float, float, float, float]:
    """Return the ms of a sign-in with few and many tokens, and of two sign-outs."""
    with LocalCluster(1) as cluster:
        staff = _Staff(cluster, folder)

        def sign_in_ms() -> float:
            seconds = _seconds(staff.sign_in, "pods", "timed", _TIMED, 1)
            staff.sign_out("timed")
            return 1_000 * seconds / _TIMED

        def sign_out_ms(count: int) -> float:
            staff.sign_in("pods", "leaver", count, _AT_ONCE)
            return 1_000 * _seconds(staff.sign_out, "leaver")

        sign_outs = sign_out_ms(many * 8 // 1_000), sign_out_ms(many * 8 // 100)
        few_ms = sign_in_ms()
        staff.sign_in("others", "web", many, _AT_ONCE)
        return few_ms, sign_in_ms(), *sign_outs


def measure(effort: Effort) -> Figure:
    pods, many = effort.pick(100, 1_000), effort.pick(500, 10_000)
    crowds, runs = [], []
    with TemporaryDirectory(prefix="kvp2p-bench-") as folder:
        for repetition in range(effort.repetitions):
            effort.show(f"sign-in-crowd: repetition {repetition + 1}")
            crowds.append(_crowd_s(Path(folder), pods))
            runs.append(_among_many(Path(folder), many))
    few_ms, many_ms, small_ms, large_ms = map(Spread.of, zip(*runs, strict=True))
    ratio = Spread.of([among_many / among_few for among_few, among_many, *_ in runs])
    rows = (
        Row(f"{pods} pods at once", {"all_s": Spread.of(crowds)}, (at_most(30, "all_s"),)),
        Row("sign-in among few tokens", {"each_ms": few_ms}),
        Row(
            f"sign-in among {many}", {"each_ms": many_ms, "ratio": ratio}, (at_most(1.2, "ratio"),)
        ),
        Row(f"sign-out of {many * 8 // 1_000} tokens", {"each_ms": small_ms}),
        Row(f"sign-out of {many * 8 // 100} tokens", {"each_ms": large_ms}),
    )
    method = (
        f"the pods are AsyncClients with default settings in one process. Each signs in at a "
        f"member with a round trip of {ROUND_TRIP_MS} ms to the two others, and reads a key. The "
        f"other rows are from a single member: the mean time of {_TIMED} successive sign-ins, and "
        "the time of one request that signs a subject out."
    )
    return Figure("sign-in-crowd", method, effort.repetitions, rows)
