"""The results and errors of `kvp2p.Client`, `kvp2p.AsyncClient` and `kvp2p.Replica`. See
docs/guides/use/clients.md.

The two clients are in `client.py`. They are not imported here, so that importing an error does not
load an HTTP library.
"""

from kvp2p.client.errors import (
    BatchIncomplete,
    ConditionFailed,
    NotArrived,
    OutcomeUnknown,
    RequestFailed,
    Unavailable,
)
from kvp2p.client.steps import FileChanged
from kvp2p.core.errors import (
    ConfigError,
    KvError,
    RequestError,
    StoreCorrupt,
    StoreError,
    StoreVersionError,
    ValueUnavailable,
)
from kvp2p.schema.documents import (
    Arrival,
    Author,
    Change,
    Found,
    KeyAt,
    KeyDelete,
    KeyIncrement,
    KeyInfo,
    KeyPage,
    KeyPut,
    MissingNode,
    Namespace,
    PageAt,
    PastVersion,
    SiteAccess,
    UrlToken,
    ValueInfo,
    WrittenVersion,
)
from kvp2p.schema.outbox_documents import OutboxPage, OutboxSummary, Queued, QueuedWrite

__all__ = [
    "Arrival",
    "Author",
    "BatchIncomplete",
    "Change",
    "ConditionFailed",
    "ConfigError",
    "FileChanged",
    "Found",
    "KeyAt",
    "KeyDelete",
    "KeyIncrement",
    "KeyInfo",
    "KeyPage",
    "KeyPut",
    "KvError",
    "MissingNode",
    "Namespace",
    "NotArrived",
    "OutboxPage",
    "OutboxSummary",
    "OutcomeUnknown",
    "PageAt",
    "PastVersion",
    "Queued",
    "QueuedWrite",
    "RequestError",
    "RequestFailed",
    "SiteAccess",
    "StoreCorrupt",
    "StoreError",
    "StoreVersionError",
    "Unavailable",
    "UrlToken",
    "ValueInfo",
    "ValueUnavailable",
    "WrittenVersion",
]
