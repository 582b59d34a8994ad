"""The connection of a tool to a cluster: its addresses, its token, and how it prints results.

A tool opens several clients in one run, each with its own rule for retries. So it takes a `Session`
and not a client. The command line builds one from its options, and a program builds its own:

    session = Session(("http://127.0.0.1:8787",), TokenSource(token))

Keeps true: only this module turns errors of the client into a `Failure`.
In and out: `Session.client` opens a `kvp2p.Client` of all given nodes. `Session.api` sends a
request for administration to the first node that can serve it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from msgspec import ValidationError, convert

from kvp2p.client import OutcomeUnknown, RequestFailed
from kvp2p.client.tokens.sources import HeldToken, TokenSource
from kvp2p.net.addresses import parse_data_url
from kvp2p.schema.admin_documents import Health, ListedMember, NodeStatus
from kvp2p.tools.failures import REFUSED, UNKNOWN, Failure, interrupted, refused, unknown
from kvp2p.tools.output import print_json, say

if TYPE_CHECKING:
    from kvp2p.client.addresses import KnownAddress
    from kvp2p.client.client import Client
    from kvp2p.client.failover import Nodes
    from kvp2p.client.steps import Plan

TIMEOUT_S: Final = 15.0  # a node needs at most 6 s for a write, except behind a thin line

_UNKNOWN_AUTHORITY: Final = (
    "Copy the file ca.pem from the directory of any node of this cluster, and set KVP2P_CA_FILE to "
    "its path. A copy from before `cluster rotate-ca`, or of another cluster, may not work."
)
_OTHER_NAME: Final = (
    "Use the address that the node advertises, or add this name to its `certificate_names`. For a "
    "member, the authority must have it too: see `kvp2p cluster rotate-ca --help`."
)
_NO_ANSWER: Final = "Ask another node (--url or KVP2P_URL), or try again."
DRY_RUN_REMARK: Final = "This was a dry run: nothing was written."


@dataclass(frozen=True)
class Session:
    """The addresses and the token that a command uses.

    `timeout_s` limits each request. For HTTPS, the certificates in `ca_file` are trusted, besides
    those of this machine. With `proxy_to`, the id of a member, the node at the address sends the
    requests for administration on to that member.
    """

    urls: tuple[str, ...]
    tokens: TokenSource
    as_json: bool = False
    timeout_s: float = TIMEOUT_S
    ca_file: str | None = None
    proxy_to: str = ""
    # All clients of a command share this, so it waits only once for a silent address.
    known: dict[str, KnownAddress] = field(default_factory=dict, compare=False)

    @contextmanager
    def client(self, retry_s: float = 0) -> Iterator[Client]:
        """Open a client. Its errors become Failure.

        By default, a call tries each node once. With `retry_s`, it also waits for its token's rate.
        """
        from kvp2p.client.client import Client

        with Client(
            self.urls,
            "",
            ca_file=self.ca_file or "",
            timeout_s=self.timeout_s,
            retry_s=retry_s,
            wait_for_rate=retry_s > 0,
        ) as client:
            nodes = client._nodes  # noqa: SLF001  not for programs
            nodes.tokens = self.tokens
            nodes.addresses.share(self.known)
            try:
                yield client
            except (RequestFailed, OutcomeUnknown) as error:
                raise failure_for(error) from error
            except KeyboardInterrupt as error:
                if client.has_sent_write:
                    raise unknown("interrupted before the answer came") from error
                raise interrupted() from error

    @contextmanager
    def reader(self, retry_s: float = 0, *, linearizable: bool = False) -> Iterator[Client]:
        """Open a client as `client` does. At the end, warn if its reads may be out of date."""
        with self.client(retry_s) as client:
            try:
                yield client
            finally:
                if client.lag_s and not linearizable:
                    say(
                        f"Warning: the node may have missed the writes of the last {client.lag_s} "
                        "seconds. Ask another node for the current state."
                    )

    def perform[T](self, plan: Callable[[Nodes], Plan[T]]) -> T:
        """Perform a plan for which the client has no call."""
        with self.client() as client:
            return client._perform_plan(plan)  # noqa: SLF001  not for programs

    def current_tokens(self) -> Sequence[HeldToken]:
        """Return the tokens for another program, the newest first. Sign in if that is due."""
        return self.perform(self.tokens.current)

    def namespace_id(self, namespace: str, *, linearizable: bool = True) -> str:
        """Look a title up once, so that all requests of a command go to one namespace.

        A command that writes needs `linearizable`. Its writes name only the id, so the leader would
        not notice that the title now belongs to another namespace.
        """
        with self.client() as client:
            return client.namespace_id(namespace, linearizable=linearizable)

    @cached_property
    def _first_answer(self) -> tuple[Health, str]:
        with self.client() as client:
            return client.health(), client._nodes.answered_url  # noqa: SLF001  not for programs

    @property
    def health(self) -> Health:
        """The response of the first node that answers `/healthz`, which needs no token."""
        return self._first_answer[0]

    @property
    def url(self) -> str:
        """The address of the first node that answers. A single address is returned unchecked."""
        return self._first_answer[1] if len(self.urls) > 1 else self.urls[0]

    @property
    def is_behind_proxy(self) -> bool:
        """Whether the address is that of a proxy. The nodes may then be unreachable directly."""
        return bool(parse_data_url(self.url)[2]) or self.health.through_proxy

    def api(
        self, method: str, path: str, document: object = None, *, linearizable: bool = False
    ) -> dict[str, Any]:
        """Send a request to /admin/v1 plus `path`, at the first node that can serve it."""
        prefix = f"/nodes/{self.proxy_to}" if self.proxy_to else ""
        with self.client() as client:
            try:
                return client.admin(method, prefix + path, document, linearizable=linearizable)
            except RequestFailed as failure:
                if failure.code != "deadline_passed":
                    raise
            # A process refuses what has arrived while it was paused. It runs again now.
            return client.admin(method, prefix + path, document, linearizable=linearizable)

    def ask[T](
        self,
        kind: type[T],
        method: str,
        path: str,
        document: object = None,
        *,
        linearizable: bool = False,
    ) -> T:
        """Send a request as `api` does, and return the response as a document of this type."""
        try:
            return convert(self.api(method, path, document, linearizable=linearizable), kind)
        except ValidationError as error:
            status = REFUSED if method == "GET" else UNKNOWN
            message = f"the answer is not from a kvp2p node ({error}); check the address"
            raise Failure(status, "not_a_node", message) from error

    def status(self) -> NodeStatus:
        """Return the status of the first node that can report it."""
        if self.proxy_to:
            return self.ask(NodeStatus, "GET", "/status")
        with self.client() as client:
            return client.status()

    def members(self) -> list[ListedMember]:
        """Return the members that a node knows, ordered by name."""
        if self.proxy_to:
            members = self.ask(dict[str, list[ListedMember]], "GET", "/members")["members"]
            return sorted(members, key=lambda member: (member.name, member.node_id))
        with self.client() as client:
            return client.members()

    def is_silent(self, url: str) -> bool:
        """Return whether this command has just waited for an address in vain."""
        return url in self.known and self.known[url].is_silent

    def advertised(self, url: str) -> str:
        """Return the address to use for an address that a node advertises.

        If the user has chosen HTTPS, other nodes must not get the token without encryption. A port
        that answers HTTP also answers HTTPS.
        """
        is_encrypted = any(url.startswith("https:") for url in self.urls)
        return url.replace("http:", "https:", 1) if is_encrypted else url


def failure_for(error: RequestFailed | OutcomeUnknown) -> Failure:
    """Return the failure for an error of the client."""
    if isinstance(error, OutcomeUnknown):
        return unknown(error.reason)
    if error.code == "not_sent":
        return Failure(REFUSED, error.code, error.message, _advice(error.message))
    if error.code == "connection_lost":
        return Failure(REFUSED, error.code, error.message, _NO_ANSWER)
    if error.code.startswith("http_"):
        return Failure(REFUSED, "not_a_node", error.message, "Check the address.")
    return refused(error.code, error.message)


def _advice(reason: str) -> str | None:
    """Return what to do when a node cannot be reached for this reason."""
    if "another host name" in reason:
        return _OTHER_NAME
    return _UNKNOWN_AUTHORITY if "unknown authority" in reason or "not vouch" in reason else None


def is_version(text: str) -> bool:
    """Return whether a text has the form of a version."""
    return len(text) == 40 and set(text) <= set("0123456789abcdef")


def report(session: Session, document: object, text: str) -> None:
    """Print the result of a change: the document with --json, otherwise the text."""
    if session.as_json:
        print_json(document)
    else:
        say(text)
