"""The messages with which a new machine joins. `joining.py` shows their order.

Decides: their fields and limits. They are arrays in CBOR. Their tags differ from those of
`members/handshake.py`, because both use the mesh port.
Keeps true: the first message and all answers can grow by fields at their end, which an older
release ignores. A request cannot, because an ignored field could be a restriction.
"""

from typing import Annotated, Final

from kvp2p.core.data.edges import EdgeName, Key32
from kvp2p.core.data.outbox import OutboxReport
from kvp2p.core.formats import (
    AccountField,
    ArrayStruct,
    ClusterField,
    NodeField,
    exact_length,
    length,
)
from kvp2p.core.wire.array_codec import ArrayCodec
from kvp2p.net.members.handshake import KEY_BYTES, VersionNumber, WordField

SECRET_BYTES: Final = 32
ANSWER_BYTES_MAX: Final = 65_536  # the authority with its predecessors has a few KB
REASON_CHARS_MAX: Final = 400

_Secret = Annotated[bytes, exact_length(SECRET_BYTES)]
_Reason = Annotated[str, length(0, REASON_CHARS_MAX)]


class AskAuthority(ArrayStruct, frozen=True, tag=5, forbid_unknown_fields=False):
    """The first message of a new machine, with its edge protocols or its cluster versions.

    With `asks_first`, it understands a `JoinQuestion`.
    """

    protocol: WordField
    is_edge: bool
    oldest_version: VersionNumber
    newest_version: VersionNumber
    asks_first: bool = False


class AuthorityAnswer(ArrayStruct, frozen=True, tag=6, forbid_unknown_fields=False):
    """The certificate of the cluster's authority, in PEM."""

    certificate: str


class JoinAsMember(ArrayStruct, frozen=True, tag=7):
    """Ask the cluster to admit a member. `secret` is that of a join token."""

    secret: _Secret
    node: NodeField
    public_key: Annotated[bytes, length(1, 256)]  # a key on the curve P-256 has 91


class JoinAsEdge(ArrayStruct, frozen=True, tag=10):
    """Ask the cluster to admit an edge. With `replaces`, it may take the name of an edge."""

    secret: _Secret
    name: EdgeName
    public_key: Key32
    replaces: bool


class Welcome(ArrayStruct, frozen=True, tag=8, forbid_unknown_fields=False):
    """What a new member needs to know. `authority` is the value of the authority row."""

    cluster: ClusterField
    account: AccountField
    cluster_key: Annotated[bytes, exact_length(KEY_BYTES)]
    authority: bytes


class EdgeWelcome(ArrayStruct, frozen=True, tag=12, forbid_unknown_fields=False):
    """What a new edge needs to know. `enrolment` is an `Enrolment` in JSON. Nothing is secret.

    `replaced_outbox` is from the last report of the edge that it replaces.
    """

    cluster: ClusterField
    account: AccountField
    enrolment: bytes
    replaced_outbox: OutboxReport = OutboxReport()


class JoinRefusal(ArrayStruct, frozen=True, tag=9, forbid_unknown_fields=False):
    """The cluster does not admit the machine."""

    reason: _Reason


class JoinLater(ArrayStruct, frozen=True, tag=11, forbid_unknown_fields=False):
    """The member cannot admit the machine now."""

    reason: _Reason
    is_token_unused: bool = False  # by this request; False if its write may be stored


class JoinQuestion(ArrayStruct, frozen=True, tag=13, forbid_unknown_fields=False):
    """The edge that would be replaced may have queued writes. The token was not used."""

    warning: _Reason


JoinMessage = (
    AskAuthority
    | AuthorityAnswer
    | JoinAsMember
    | JoinAsEdge
    | Welcome
    | EdgeWelcome
    | JoinRefusal
    | JoinLater
    | JoinQuestion
)
JOIN_CODEC: Final = ArrayCodec[JoinMessage](JoinMessage, "a join message")
