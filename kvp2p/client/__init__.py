"""The clients for applications. See docs/clients.md."""

from kvp2p.client.clients import AsyncClient, Client
from kvp2p.client.documents import Author, Change, Delete, PastVersion, Put, UrlToken
from kvp2p.client.failures import ConditionFailed, OutcomeUnknown, RequestFailed, Unavailable
from kvp2p.client.pipelined import Found, KeyInfo, KeyPage, Namespace

__all__ = [
    "AsyncClient",
    "Author",
    "Change",
    "Client",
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
]
