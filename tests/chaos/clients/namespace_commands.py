"""Uses counters, quotas, renames, undelete and undo while faults strike.

Each function makes a planned command, checks what `kvp2p/docs` promises about it, and returns its
effect.
"""

from typing import Final

import trio

from scripts.programs.failures import CannotError
from scripts.programs.outcome_client import Refused
from tests.chaos.clients.client_sessions import PAUSE_SECONDS_MAX
from tests.chaos.clients.patient_client import PatientClient
from tests.chaos.faults.fault_plan import Strike
from tests.chaos.target_cluster import Effect, TargetCluster
from tests.system.cluster.rig import in_thread

RIVALS: Final = 3  # clients that compete for a counter or a quota
QUOTA_KEYS: Final = 4


class CounterHistory:
    """What clients know about a counter to which each increment adds 1."""

    def __init__(self) -> None:
        self.possible = 0  # increments that were sent and not refused
        self.sums: set[int] = set()  # in the answers

    @property
    def greatest(self) -> int:
        return max(self.sums, default=0)

    def judge(self, total: int, before: int) -> str:
        """Note the sum of an increment that was sent after the sum `before` was known.

        Return what is wrong with it.
        """
        if total in self.sums:
            return f"two increments have returned {total}"
        self.sums.add(total)
        if not before < total <= self.possible:
            return f"an increment has returned {total}, not {before + 1} to {self.possible}"
        return ""


async def count(target: TargetCluster, strike: Strike) -> Effect:
    """Let clients compete for a counter. No increment is lost, and none counts twice."""
    client = PatientClient(target, strike)
    counter = CounterHistory()

    async def keep_adding(namespace: str) -> None:
        for _ in client.steps():
            before = counter.greatest
            counter.possible += 1
            reply = await client.send("POST", f"/v1/{namespace}", [{"op": "increment", "key": "n"}])
            counter.possible -= isinstance(reply.outcome, Refused)
            if reply.is_done and (problem := counter.judge(reply.document["values"]["n"], before)):
                client.alarm("C9", problem)
            await trio.sleep(client.random.uniform(0, 2 * PAUSE_SECONDS_MAX))

    async with client.namespace() as namespace:
        async with trio.open_nursery() as nursery:
            for _ in range(RIVALS):
                nursery.start_soon(keep_adding, namespace)
        total = int(await client.get(namespace, "n") or 0)
    if not counter.greatest <= total <= counter.possible:
        client.alarm("C9", f"the counter is {total}, not {counter.greatest} to {counter.possible}")
    return Effect(f"up to {total}" if total else "", trio.current_time())


async def quota(target: TargetCluster, strike: Strike) -> Effect:
    """Let clients fill the quota of a new account again and again. It admits exactly its keys."""
    admin = PatientClient(target, strike)
    account = (await admin.insist("POST", "/admin/v1/accounts", {"name": admin.title})).document
    await admin.insist("PUT", f"/admin/v1/accounts/{account['id']}/quota", {"keys": QUOTA_KEYS})
    terms = {"name": admin.title, "account": account["id"], "permissions": ["admin"]}
    token = (await admin.insist("POST", "/admin/v1/tokens", terms)).document["token"]
    client = PatientClient(target, strike, token)

    async def fill_up(path: str) -> None:
        for number in range(QUOTA_KEYS + 1):
            reply = await client.insist("PUT", f"{path}-{number}", accepted={"quota_exceeded"})
            if not reply.is_done:
                return

    async with client.namespace() as namespace:
        for step in client.steps():
            async with trio.open_nursery() as nursery:
                for rival in range(RIVALS):
                    nursery.start_soon(fill_up, f"/v1/{namespace}/{step}-{rival}")
            await fill_up(f"/v1/{namespace}/{step}-alone")  # rivals may be refused together
            keys = list(await client.keys(namespace))
            if len(keys) != QUOTA_KEYS:
                client.alarm("quota", f"a quota of {QUOTA_KEYS} keys has admitted {keys}")
            for key in keys[::2]:
                await client.insist("DELETE", f"/v1/{namespace}/{key}")
            await trio.sleep(client.random.random())
    return Effect(f"filled {step} times", trio.current_time())


async def rename(target: TargetCluster, strike: Strike) -> Effect:
    """Let two namespaces swap their titles, and write by title at all nodes at once.

    Each write reaches the namespace that has the title now, also through a node that lags.
    """
    client = PatientClient(target, strike)
    path = f"/client/v4/accounts/{target.cluster.state.account_id}/storage/kv/namespaces"
    is_acked: dict[str, bool] = {}  # by key, since the last swap

    async def put(node: str, key: str) -> None:
        reply = await client.send("PUT", f"/v1/{client.title}-live/{key}", node=node)
        is_acked[key] = reply.is_done

    async with client.namespace("-live") as first, client.namespace("-old") as second:
        live, old = first, second
        for step in client.steps():
            for namespace, suffix in ((live, "-aside"), (old, "-live"), (live, "-old")):
                await client.insist("PUT", f"{path}/{namespace}", {"title": client.title + suffix})
            live, old = old, live
            is_acked.clear()
            async with trio.open_nursery() as nursery:
                for node in target.names + target.edges:
                    nursery.start_soon(put, node, f"{step}-through-{node}")
            right, wrong = await client.keys(live), await client.keys(old)
            for key, must_exist in is_acked.items():
                if key in wrong or (must_exist and key not in right):
                    client.alarm("C9", f"the put of {key} has missed the namespace with its title")
            await trio.sleep(client.random.random())
    return Effect(f"{step} swaps", trio.current_time())


async def undelete(target: TargetCluster, strike: Strike) -> Effect:
    """Delete a namespace, and bring it back after some Purges. It has all its values."""
    client = PatientClient(target, strike)
    async with client.namespace() as namespace:
        values = await client.fill(namespace)
        await client.change_existence(
            "DELETE", f"/v1/{namespace}?recursive", namespace, exists=False
        )
        await trio.sleep(strike.hold_s)
        path = f"/admin/v1/namespaces/{namespace}/undelete"
        await client.change_existence("POST", path, namespace, exists=True)
        await client.expect("C2", namespace, values)
    return Effect(f"after {strike.hold_s:.1f} s", trio.current_time())


async def undo(target: TargetCluster, strike: Strike) -> Effect:
    """Change, delete and create keys, and run `kvp2p undo`. It gives the exact state, or fails."""
    client = PatientClient(target, strike)
    async with client.namespace() as namespace:
        values = await client.fill(namespace)
        version = max((await client.keys(namespace)).values())
        await client.fill(namespace)
        await client.insist("DELETE", f"/v1/{namespace}/{client.random.choice(list(values))}")
        await client.insist("PUT", f"/v1/{namespace}/mistake")
        await trio.sleep(strike.hold_s)
        for name in client.random.sample(target.names, len(target.names)):
            options = ("--to", version, "--yes", "--url", target.cluster.node(name).url)
            try:
                await in_thread(target.cluster.run_json, "undo", namespace, *options)
            except CannotError:
                continue  # this member is away, or its history is too short
            await client.expect("C19", namespace, values)
            return Effect(f"at {name}", trio.current_time())
    return Effect("", trio.current_time())
