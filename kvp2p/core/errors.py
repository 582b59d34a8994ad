"""The errors of kvp2p, one tree.

    KvError
    ├── LocalProtocolError       a bug in kvp2p: a caller broke the contract of a function
    ├── RemoteProtocolError      a peer broke the protocol; nothing changed, and its link is closed
    │   └── HandshakeRefused     one end of a new link rejected the other
    ├── LinkClosed               the link to a peer ended; the last messages may be lost
    ├── TlsFailed                an encrypted connection could not be opened
    ├── RequestError             the request of a client is invalid
    │   └── ValueUnavailable     the key exists, but its value is not cached and cannot be fetched
    │       └── ValueArriving    the node still receives the first value of the key
    ├── ConfigError              a setting, flag or file is wrong
    │   ├── JoinRefused          the cluster does not admit this machine, or cannot be reached
    │   │   └── JoinUnconfirmed  it would replace an edge that may have queued writes
    │   └── JoinIncomplete       the cluster may have admitted this machine, and used up its token
    ├── StoreError               the data directory cannot be used
    │   ├── StoreLocked          another node uses the data directory
    │   ├── StoreAccessError     the mounts, permissions or limits of this process do not fit
    │   ├── StoreFormatError     the store cannot be decoded, or is not a store of kvp2p
    │   │   └── StoreVersionError  the store or the backup needs another release of kvp2p
    │   ├── StoreCorrupt         a record does not match its checksum, or cannot be decrypted
    │   │   ├── RowsLost         the store has lost these rows to damage, and waits for its repair
    │   │   └── StoreBeyondRepair  something is damaged that no peer has, such as the vote
    │   ├── MasterKeyError       the master key of an encrypted store is wrong or not configured
    │   │   └── MasterKeyUnavailable  the master key cannot be read at this moment
    │   └── StoreFull            the disk is full; nothing was applied
    ├── ArchiveError             the archive cannot be used, or cannot give this state
    │   ├── BucketError          a request to the object store has failed
    │   │   └── BucketRefused    the credentials, the region or the bucket are wrong
    │   ├── ObjectTooNew         an object is intact, but needs a newer release of kvp2p
    │   └── ObjectDamaged        an object of the archive is missing, truncated, changed or swapped
    └── NodeUnavailable          the node process did not answer a query, or the answer is invalid

Each class answers three questions: `retryable` (can the same call succeed later?), `applied` (did
the call change anything?) and `blame` (who can fix it?). A missing key is not an error.
`client/errors.py` adds the errors that users of `kvp2p.Client` get.
"""

from typing import ClassVar, Literal

from kvp2p.core.ids import NamespaceId
from kvp2p.version import VersionRange

Applied = Literal["no", "yes", "unknown"]
Blame = Literal["caller", "peer", "us", "world"]


class KvError(Exception):
    """The base class. `str(error)` states the problem, the limit and the next step."""

    retryable: ClassVar[bool] = False
    applied: ClassVar[Applied] = "no"
    blame: ClassVar[Blame] = "us"

    def __reduce__(self) -> tuple[object, ...]:
        """Unpickle without `__init__`, whose parameters are not `args`. `multiprocessing` pickles
        the error of a worker.
        """
        return Exception.__new__, (type(self), *self.args), vars(self)


class LocalProtocolError(KvError):
    """A bug in kvp2p."""


class RemoteProtocolError(KvError):
    """A peer broke the protocol. Nothing was changed."""

    blame = "peer"


class HandshakeRefused(RemoteProtocolError):
    """A handshake failed, because one of the two nodes rejected the other.

    `by_peer` is True if the peer rejected this node. `reason` is one of the fixed words of
    `net/members/handshake.py`. If two processes run with one node id, `addresses` has the address
    of the process that keeps its links, then that of the rejected process. If the two nodes have no
    cluster version in common, `versions` has those of the peer.
    """

    def __init__(
        self,
        reason: str,
        message: str,
        by_peer: bool = False,
        addresses: tuple[str, str] | None = None,
        versions: VersionRange | None = None,
    ) -> None:
        super().__init__(message)
        self.reason = reason
        self.by_peer = by_peer
        self.addresses = addresses
        self.versions = versions


class LinkClosed(KvError):
    """The link to a peer ended."""

    retryable = True
    applied = "unknown"
    blame = "world"


class TlsFailed(KvError):
    """An encrypted connection could not be opened. The message says why in plain words."""

    retryable = True
    blame = "world"


class RequestError(KvError):
    """The request of a client is invalid.

    `code` tells programs what is wrong; `schema/error_statuses.py` lists the codes. If the
    request exceeds a limit, `limit` is that limit, and `given` is the number in the request. A
    client that may retry should wait for `retry_after_s`, or for a second if it is 0.
    """

    blame: ClassVar[Blame] = "caller"

    def __init__(
        self,
        code: str,
        message: str,
        limit: int | None = None,
        given: int | None = None,
        retry_after_s: int = 0,
    ) -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.limit = limit
        self.given = given
        self.retry_after_s = retry_after_s


class ValueUnavailable(RequestError):
    """The key exists, but its value is not in the node's cache, and cannot be fetched now."""

    retryable = True
    blame = "world"

    def __init__(self, reason: str) -> None:
        message = f"the key exists, but this node cannot fetch its value: {reason}"
        super().__init__("value_unavailable", message)
        self.reason = reason


class ValueArriving(ValueUnavailable):
    """The node still receives a large value. `at` is its namespace and key."""

    def __init__(self, at: tuple[NamespaceId, bytes]) -> None:
        super().__init__("it is large, and is still arriving; retry")
        self.at = at


class ConfigError(KvError):
    """A setting, flag or file is wrong."""

    blame = "caller"


class JoinRefused(ConfigError):
    """The cluster does not admit this machine, or has never got its request."""


class JoinUnconfirmed(JoinRefused):
    """The edge that this machine would replace may have queued writes. Nothing was changed."""


class JoinIncomplete(ConfigError):
    """The request to join was sent, but no answer came, or the answer could not be stored."""

    applied = "unknown"


class StoreError(KvError):
    """The data directory cannot be used."""

    blame = "world"


class StoreLocked(StoreError):
    """Another node uses the data directory."""

    retryable = True


class StoreAccessError(StoreError):
    """The mounts, permissions or limits of this process do not allow it to use the store."""


class StoreFormatError(StoreError):
    """The store cannot be decoded, or is not a store of kvp2p."""


class StoreVersionError(StoreFormatError):
    """The store or the backup needs another release of kvp2p. Nothing was changed."""


class StoreCorrupt(StoreError):
    """A stored record does not match its checksum, or cannot be decrypted."""


class RowsLost(StoreCorrupt):
    """The store has lost these rows to damage, and waits for its repair."""

    retryable = True


class StoreBeyondRepair(StoreCorrupt):
    """Data that only this node has, such as its vote, is damaged. The node must stop."""

    def __init__(self, what: str) -> None:
        super().__init__(
            f"the store has damage that cannot be repaired: {what}. Check the disk. Then replace "
            "this node by a new one or, if it is the only member, restore a backup. At an edge "
            "that queues writes, first try `kvp2p outbox export --dir`"
        )


class MasterKeyError(StoreError):
    """The master key of an encrypted store is wrong or not configured."""


class MasterKeyUnavailable(MasterKeyError):
    """The master key cannot be read at this moment: its file, variable or service is missing."""

    retryable = True


class StoreFull(StoreError):
    """The disk is full. The transaction was not applied.

    It would help to remove `missing_bytes` from the store. They are 0 if no removal would help.
    """

    retryable = True

    def __init__(self, message: str, missing_bytes: int = 0) -> None:
        super().__init__(message)
        self.missing_bytes = missing_bytes


class ArchiveError(KvError):
    """The archive cannot be used, or cannot give the state that was asked for."""

    blame = "world"


class BucketError(ArchiveError):
    """A request to the object store has failed."""

    retryable: ClassVar[bool] = True
    applied = "unknown"


class BucketRefused(BucketError):
    """The credentials, the region or the bucket are wrong, or the bucket is full."""

    retryable = False


class ObjectTooNew(ArchiveError):
    """An object is intact, but needs a newer release of kvp2p."""


class ObjectDamaged(ArchiveError):
    """An object of the archive is missing, truncated, changed or swapped."""


class NodeUnavailable(KvError):
    """The node process did not answer a query, or its answer is invalid."""

    retryable = True
    blame = "world"
