"""Lets a fake node answer the questions of linearizable reads."""

from collections.abc import Callable

from kvp2p.core.data.operations import Ending, Outcome
from kvp2p.core.ids import VERSION_ZERO, NamespaceId
from kvp2p.runtime.ipc.messages import SubmitWrite
from tests.http.gateway.rig import Rig, hex_version, version_of

LINEARIZABLE = {"KV-Consistency": "linearizable"}
NEW = NamespaceId(b"w" * 16)


def before_each_answer(r: Rig, *steps: Callable[[], object]) -> None:
    """Let the node take the next step before it answers a ReadIndex."""
    left = list(steps)

    def answer(message: SubmitWrite) -> Outcome:
        assert message.operations == ()
        if left:
            left.pop(0)()
        return Outcome(Ending.ACKED)

    r.node.answer = answer


def set_uncovered(r: Rig, *, is_uncovered: bool) -> None:
    with r.writer.store.write() as txn:
        txn.set_uncovered(version_of(hex_version(1 << 60)) if is_uncovered else VERSION_ZERO)
