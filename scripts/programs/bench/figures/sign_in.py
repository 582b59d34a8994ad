"""What 1 000 pods that sign in cost the GETs of a member.

Each pod has a token of its own, and reads with it. One member is measured in turn with and without
their renewals. So both runs have the same rows, tokens and processes.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from itertools import cycle
from urllib.parse import urlencode

from kvp2p.core.limits import SIGN_IN_SECONDS_DEFAULT, SIGN_IN_SECONDS_MIN
from scripts.programs.bench.effort import Effort
from scripts.programs.bench.peers import protocols
from scripts.programs.bench.peers.load_client import Load, Measured
from scripts.programs.bench.peers.namespaces import ANSWER_SECONDS_MAX, Namespace, status_of
from scripts.programs.bench.peers.templates import NATIVE_GET, random_numbers
from scripts.programs.bench.results import CannotMeasure, Figure, Row, Spread, at_least
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.jwt_signer import JwtSigner

PODS = 1_000
CONNECTIONS = 32
RENEWAL_S = SIGN_IN_SECONDS_DEFAULT / 2 / PODS  # between two renewals: each is at half of the life
_AUDIENCE = "bench"


class _Pods:
    """The rules at one member. Tokens of `lasting` outlive the run, and those of `short` do not."""

    def __init__(self, namespace: Namespace) -> None:
        self._namespace = namespace
        signer = JwtSigner()
        self._form = urlencode(
            {
                "grant_type": "urn:ietf:params:oauth:grant-type:token-exchange",
                "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
                "subject_token": signer.sign(_AUDIENCE, exp=int(time.time()) + 86_400),
            }
        )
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
        """Renew a token each RENEWAL_S during the block. Raises CannotMeasure."""
        has_ended = threading.Event()

        def renew_until_the_end() -> None:
            while not has_ended.wait(-time.monotonic() % RENEWAL_S):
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


def measure(effort: Effort) -> Figure:
    pod_count, keys = effort.pick(CONNECTIONS, PODS), effort.pick(100, 100_000)
    settle_s = effort.pick(1, SIGN_IN_SECONDS_MIN + 1)
    seconds = 3 * effort.seconds
    with Cluster(1) as running:
        namespace = Namespace.create(status_of(running), "bench")
        namespace.fill(keys)
        pods = _Pods(namespace)
        effort.show(f"sign-in: {2 * pod_count} tokens")
        tokens = [pods.sign_in("lasting") for _ in range(2 * pod_count)]
        gets = _gets_of(namespace, tokens[:pod_count], keys)
        runs: list[tuple[Measured, Measured]] = []
        for repetition in range(effort.repetitions):
            effort.show(f"sign-in: repetition {repetition + 1}")
            gets.measure(CONNECTIONS, settle_s)  # until the last short token has expired
            quiet = gets.measure(CONNECTIONS, seconds)
            with pods.renewing():
                gets.measure(CONNECTIONS, settle_s)  # until the first one expires
                runs.append((quiet, gets.measure(CONNECTIONS, seconds)))
    cells = {
        "ratio": Spread.of([busy.per_s / quiet.per_s for quiet, busy in runs]),
        "quiet_per_s": Spread.of([quiet.per_s for quiet, _ in runs]),
        "quiet_µs": Spread.of([quiet.server_us for quiet, _ in runs]),
        "renewing_µs": Spread.of([busy.server_us for _, busy in runs]),
    }
    method = (
        f"one member with one gateway, and two live tokens for each of {pod_count} pods. One "
        f"client process reads random keys on {CONNECTIONS} connections, with a token of each pod "
        f"in turn, for {seconds:g} s. `renewing`: meanwhile, a JWT is exchanged and a token that "
        f"was in use expires each {RENEWAL_S:g} s, as with {PODS} pods whose tokens live for an "
        "hour. `ratio` compares the rates of two successive runs. `µs` is the processor time of "
        "all processes of the member for each GET."
    )
    row = Row(f"GET × {CONNECTIONS}", cells, (at_least(0.98, "ratio"),))
    return Figure("sign-in", method, effort.repetitions, (row,))
