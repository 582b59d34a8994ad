"""The results and errors of `kvp2p.Client` and `kvp2p.AsyncClient`. See docs/clients.md.

The two classes are in `client.py`. They are not imported here, because httpx takes long to load.
"""

from kvp2p.client.documents import (
    Author,
    Change,
    Delete,
    Found,
    KeyInfo,
    KeyPage,
    Namespace,
    PastVersion,
    Put,
    UrlToken,
    WrittenVersion,
)
from kvp2p.client.errors import ConditionFailed, OutcomeUnknown, RequestFailed, Unavailable

__all__ = [
    "Author",
    "Change",
    "ConditionFailed",
    "Delete",
    "Found",
    "KeyInfo",
    "KeyPage",
    "Namespace",
    "OutcomeUnknown",
    "PastVersion",
    "Put",
    "RequestFailed",
    "Unavailable",
    "UrlToken",
    "WrittenVersion",
]
