"""Waits until all nodes show a write: for `kvp2p wait`, and after a change with --wait.

Keeps true:
* A change first checks that it can wait (`plan_wait`). If not, it writes nothing.
* After a write, each failure of the wait has the exit code 1, and says that the write is stored.
"""

from typing import Final, NamedTuple

from msgspec import to_builtins

from kvp2p.client import Arrival, NotArrived
from kvp2p.core.ids import VERSION_ZERO
from kvp2p.schema.status.arrival import describe_arrival, describe_missing
from kvp2p.schema.status.wording import counted
from kvp2p.tools.failures import INTERRUPTED, NOT_WELL, Failure
from kvp2p.tools.output import say, text_progress
from kvp2p.tools.session import Session

_NAMED_MAX: Final = 50  # --json has more


class WaitOptions(NamedTuple):
    """How long to wait. With `site`, a pattern, only the edges of these sites count."""

    timeout_s: int
    site: str | None = None


class PlannedWait(NamedTuple):
    """A wait for a namespace. After `plan_wait`, `namespace` is an id."""

    session: Session
    namespace: str
    options: WaitOptions

    def run(self, version: str | None) -> Arrival:
        """Wait, and show the progress. Raises Failure."""
        timeout_s, site = self.options
        with self.session.client() as client, text_progress() as show:
            try:
                return client.wait(
                    self.namespace,
                    version,
                    site=site,
                    timeout_s=timeout_s,
                    on_progress=lambda arrival: show(_progress(arrival)),
                )
            except NotArrived as error:
                raise _not_arrived(error.arrival, timeout_s) from error

    def after_write(self, version: str | None, result: dict[str, object]) -> dict[str, object]:
        """Wait for a write that is stored. Return its JSON `result` with the arrival."""
        try:
            arrival = self.run(version)
        except Failure as failure:
            again = f"To wait again: kvp2p wait {self.namespace} {version or ''}".rstrip()
            again += f" --site '{self.options.site}'" if self.options.site else ""
            raise Failure(
                failure.status if failure.status == INTERRUPTED else NOT_WELL,
                failure.code,
                f"the change is stored, but {_after_but(failure)}",
                "\n".join(filter(None, [failure.advice if failure.document else "", again])),
                result | ({"arrival": failure.document} if failure.document else {}),
            ) from failure
        if not self.session.as_json:
            say(arrived_text(arrival))
        return result | {"arrival": to_builtins(arrival)}


def plan_wait(session: Session, namespace: str, options: WaitOptions) -> PlannedWait:
    """Return the wait that follows a write. Raises Failure if it would be refused."""
    try:
        with session.client() as client:
            found = client.arrival(namespace, VERSION_ZERO.hex(), site=options.site)
    except Failure as failure:
        if failure.code == "member_required":
            failure.advice = "Nothing was written. Name a member with --url, or leave out --wait."
        raise
    return PlannedWait(session, found.namespace, options)


def _after_but(failure: Failure) -> str:
    return failure.message if failure.document else f"the wait has failed: {failure.message}"


def arrived_text(arrival: Arrival) -> str:
    """Return the sentence that ends a successful wait."""
    return f"Arrived at {describe_arrival(arrival)}."


def _progress(arrival: Arrival) -> str:
    waiting = "".join(f"; {node.name}: {node.message}" for node in arrival.missing[:1])
    return describe_arrival(arrival) + waiting


def _not_arrived(arrival: Arrival, timeout_s: int) -> Failure:
    lines = [f"  {describe_missing(node)}" for node in arrival.missing[:_NAMED_MAX]]
    if more := arrival.missing_members + arrival.missing_edges - len(lines):
        lines.append(f"  and {counted(more, 'more edge')}")
    return Failure(
        NOT_WELL,
        "not_arrived",
        f"after {timeout_s} s, the version has reached only {describe_arrival(arrival)}",
        "\n".join(["Missing:", *lines]),
        to_builtins(arrival),
    )
