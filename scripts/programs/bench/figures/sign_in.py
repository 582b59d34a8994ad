"""What 1 000 pods that sign in cost the GETs of a member.

Each pod has a token of its own, and reads with it. Two members are read in short turns, one with
the renewals and one without. Successive runs would differ by far more than the effect.
"""

import json
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from itertools import cycle
from statistics import fmean
from urllib.parse import urlencode

from kvp2p.client.tokens.sign_in import jwt_form
from kvp2p.core.limits import SIGN_IN_SECONDS_DEFAULT, SIGN_IN_SECONDS_MIN
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.peers import protocols
from scripts.programs.bench.peers.load_client import Load
from scripts.programs.bench.peers.namespaces import ANSWER_SECONDS_MAX, Namespace, status_of
from scripts.programs.bench.peers.templates import NATIVE_GET, random_numbers
from scripts.programs.bench.results import CannotMeasure, Figure, Row, Spread, at_most
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.jwt_signer import JwtSigner
from scripts.programs.process_usage import cpu_seconds

PODS = 1_000
CONNECTIONS = 32
RENEWAL_S = SIGN_IN_SECONDS_DEFAULT / 2 / PODS  # between two renewals: each is at half of the life
TURN_S = 0.02
_AUDIENCE = "bench"


class _Pods:
    """The rules at one member. Tokens of `lasting` outlive the run, and those of `short` do not."""

    def __init__(self, namespace: Namespace) -> None:
        self._namespace = namespace
        signer = JwtSigner()
        self._form = urlencode(jwt_form(signer.sign(_AUDIENCE, exp=int(time.time()) + 86_400)))
        rule = {"issuer": signer.issuer, "audience": _AUDIENCE, "keys": signer.key_set}
        rights = {"permissions": ["read"], "namespaces": ["bench"], "claims": {"sub": "job"}}
        for name, life_s in (("lasting", SIGN_IN_SECONDS_DEFAULT), ("short", SIGN_IN_SECONDS_MIN)):
            body = json.dumps({**rule, **rights, "name": name, "lifetime_s": life_s})
            self._ask("POST", "/admin/v1/trust", body, namespace.address.token)

    def _ask(self, method: str, path: str, body: str | None, token: str = "") -> bytes:
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        host = self._namespace.address.host
        with closing(HTTPConnection(host, timeout=ANSWER_SECONDS_MAX)) as connection:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            answer = response.read()
        if response.status not in {200, 201}:
            raise CannotMeasure(f"{method} {path}: {response.status} {answer[:300]!r}")
        return answer

    def sign_in(self, rule: str) -> str:
        return str(json.loads(self._ask("POST", f"/sign-in/{rule}", self._form))["access_token"])

    def renew(self) -> None:
        """Get a token and read with it. It expires soon, as the old token of another pod would."""
        self._ask("GET", "/v1/bench/user%3A0/caf%C3%A9", None, self.sign_in("short"))

    @contextmanager
    def renewing(self) -> Iterator[None]:
        """Renew tokens during the block, at half the rate: the member has half of the reads."""
        has_ended = threading.Event()

        def renew_until_the_end() -> None:
            while not has_ended.wait(-time.monotonic() % (2 * RENEWAL_S)):
                self.renew()

        with ThreadPoolExecutor(1) as pool:
            renewals = pool.submit(renew_until_the_end)
            try:
                yield
            finally:
                has_ended.set()
            renewals.result()


def _gets_of(namespace: Namespace, tokens: list[str], keys: int) -> Load:
    """Return GETs of random keys. Each connection uses its share of the tokens in turn."""
    numbers = random_numbers(keys)

    def requests(connection: int) -> Iterator[bytes]:
        own = [namespace.address._replace(token=token) for token in tokens[connection::CONNECTIONS]]
        return map(next, cycle([NATIVE_GET.requests(address, numbers) for address in own]))

    load = namespace.load(NATIVE_GET, keys)
    return load._replace(conversation=protocols.kvp2p_gets(requests, 200))


class _Member:
    """A member with the tokens of all pods."""

    def __init__(self, stack: ExitStack, pod_count: int, keys: int) -> None:
        namespace = Namespace.create(status_of(stack.enter_context(Cluster(1))), "bench")
        namespace.fill(keys)
        self.pods = _Pods(namespace)
        tokens = [self.pods.sign_in("lasting") for _ in range(2 * pod_count)]
        self.gets = _gets_of(namespace, tokens[:pod_count], keys)


def _microseconds(members: Sequence[_Member], seconds: float) -> list[float]:
    """Read from the members in turn. Return the processor time of each for one GET."""
    with ExitStack() as stack:
        clients = [stack.enter_context(member.gets.client(CONNECTIONS)) for member in members]
        before = [cpu_seconds(member.gets.processes) for member in members]
        counts = [0] * len(members)
        ends_at = time.monotonic() + seconds
        while time.monotonic() < ends_at:
            for index, client in enumerate(clients):
                counts[index] += len(client.run(TURN_S))
        return [
            (cpu_seconds(member.gets.processes) - began) * 1e6 / count
            for member, began, count in zip(members, before, counts, strict=True)
        ]


def measure(effort: Effort) -> Figure:
    pod_count, keys = effort.pick(CONNECTIONS, PODS), effort.pick(100, 100_000)
    settle_s = effort.pick(1, SIGN_IN_SECONDS_MIN + 1)  # until the first or the last token expires
    seconds = effort.pick(1, 4) * effort.seconds

    def compare(quiet: _Member, busy: _Member) -> list[float]:
        with busy.pods.renewing():
            _microseconds((quiet, busy), settle_s)
            return _microseconds((quiet, busy), seconds)

    runs = []
    with ExitStack() as stack:
        effort.show(f"sign-in: {2 * pod_count} tokens at each of two members")
        first, second = _Member(stack, pod_count, keys), _Member(stack, pod_count, keys)
        for repetition in range(effort.repetitions):
            effort.show(f"sign-in: repetition {repetition + 1}")
            halves = compare(first, second), compare(second, first)
            runs.append([fmean(column) for column in zip(*halves, strict=True)])
    cells = {
        "ratio": Spread.of([busy / quiet for quiet, busy in runs]),
        "quiet_µs": Spread.of([quiet for quiet, _ in runs]),
        "renewing_µs": Spread.of([busy for _, busy in runs]),
    }
    method = (
        f"two separate members with one gateway each, and two live tokens for each of {pod_count} "
        f"pods. One client process reads random keys on {CONNECTIONS} connections, with the token "
        f"of each pod in turn. It changes between the members each {TURN_S:g} s, for {seconds:g} "
        "s. At the `renewing` one, a JWT is exchanged and a token that was in use expires for "
        f"each {RENEWAL_S:g} s of reading, as with {PODS} pods whose tokens live for an hour. "
        "Then the members swap roles. `µs` is the processor time of all processes of a member "
        "for each GET, so it includes the exchanges."
    )
    row = Row(f"GET × {CONNECTIONS}", cells, (at_most(1.02, "ratio"),))
    return Figure("sign-in", method, effort.repetitions, (row,))
