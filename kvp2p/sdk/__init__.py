"""The clients for applications. See CLIENTS.md beside this file."""

from kvp2p.client import Found, KeyInfo, KeyPage, Namespace

from .clients import AsyncClient, Client
from .documents import Author, Change, Delete, PastVersion, Put, UrlToken
from .failures import ConditionFailed, OutcomeUnknown, RequestFailed, Unavailable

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
