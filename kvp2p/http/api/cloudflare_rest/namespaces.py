"""Namespaces: list, create, look up, rename, delete.

Decides: the order of a list, and the JSON of a namespace.
Keeps true: all namespaces of an account have different titles. The leader checks this.
"""

import secrets
from collections.abc import Mapping

from msgspec import structs
from starlette.responses import Response

from kvp2p.core.data.operations import (
    JURISDICTIONS,
    MODES,
    CreateNamespace,
    DeleteNamespace,
    RenameNamespace,
)
from kvp2p.core.data.system_rows import Permission, StoredNamespace
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import ID_BYTES, NamespaceId
from kvp2p.http.api.admin.write_prefixes import require_prefixes_kept
from kvp2p.http.api.cloudflare_rest.call import Authorizer, Call
from kvp2p.http.api.cloudflare_rest.envelope import result_response
from kvp2p.http.api.guard import guarded
from kvp2p.runtime.ipc.node_client import NodeClient
from kvp2p.schema.validation.key_validation import require_title


class Namespaces:
    """The handlers for namespaces."""

    def __init__(self, credentials: Authorizer, node: NodeClient) -> None:
        self._credentials = credentials
        self._node = node

    async def list(self, call: Call) -> Response:  # async is required by Handler
        """Return a page of the namespaces that the token sees."""
        with self._credentials.replica.view() as view:
            token = self._credentials.account(view, call)
            if token.permissions.isdisjoint({Permission.READ, Permission.ADMIN}):
                raise RequestError("forbidden", "the token may not read")
            found = self._credentials.namespaces(view, token)
        order = call.query.get(b"order", b"id")
        if order not in {b"id", b"title"}:
            raise RequestError("bad_query", "order must be id or title")
        if order == b"title":
            found.sort(key=lambda namespace: namespace.title)
        return call.page_response(found, _as_json)

    async def get(self, call: Call) -> Response:  # async is required by Handler
        with self._credentials.replica.view() as view:
            return result_response(
                _as_json(self._credentials.namespace(view, call, Permission.READ, keys=()))
            )

    async def create(self, call: Call) -> Response:
        with self._credentials.replica.view() as view:
            self._credentials.account(view, call, Permission.ADMIN)  # check before reading the body
        fields = await call.read_object()
        with self._credentials.replica.view() as view:
            # Check again, because the token may have been revoked while the body arrived.
            token = self._credentials.account(view, call, Permission.ADMIN)
        title = checked_title(fields.get("title"))
        jurisdiction = _label_of(fields, "jurisdiction", JURISDICTIONS)
        mode = _label_of(fields, "mode", MODES)
        new_id = NamespaceId(secrets.token_bytes(ID_BYTES))
        entry = guarded(call.request)
        entry.namespace = new_id.hex()
        entry.subject = title
        operation = CreateNamespace(
            namespace=new_id,
            account=token.account,
            title=title,
            jurisdiction=jurisdiction,
            mode=mode,
        )
        outcome = await call.write(self._node, [operation], "create namespace")
        if not outcome.created:
            entry.namespace = "" if outcome.namespace is None else outcome.namespace.hex()
            raise RequestError("title_taken", "the title is taken")
        created = StoredNamespace(
            namespace=new_id,
            account=token.account,
            title=title,
            created_ms=0,
            jurisdiction=jurisdiction,
            mode=mode,
        )
        return result_response(_as_json(created))

    async def rename(self, call: Call) -> Response:
        with self._credentials.replica.view() as view:
            self._credentials.namespace(view, call, Permission.ADMIN)
        fields = await call.read_object()
        title = guarded(call.request).subject = checked_title(fields.get("title"))
        with self._credentials.replica.view() as view:
            namespace = self._credentials.namespace(view, call, Permission.ADMIN)
            require_prefixes_kept(view.transaction, namespace, title)
        await call.write(
            self._node, [RenameNamespace(namespace.namespace, title)], "rename namespace"
        )
        return result_response(_as_json(structs.replace(namespace, title=title)))

    async def delete(self, call: Call) -> Response:
        """Delete a namespace and all its keys."""
        with self._credentials.replica.view() as view:
            namespace = self._credentials.namespace(view, call, Permission.ADMIN).namespace
        await call.write(self._node, [DeleteNamespace(namespace, is_undoable=True)])
        return result_response({})


def checked_title(title: object) -> str:
    """Return the field `title` of a request. Raises RequestError `bad_namespace`."""
    if not isinstance(title, str) or not title:
        raise RequestError("bad_namespace", "title must be a non-empty string")
    require_title(title)
    try:
        title.encode("utf-8")
    except UnicodeEncodeError as error:
        raise RequestError("bad_namespace", "the title contains half a surrogate pair") from error
    return title


def _label_of(fields: Mapping[str, object], name: str, known: tuple[str, ...]) -> str:
    label = fields.get(name)
    if label is not None and label not in known:
        choices = " or ".join(filter(None, known))
        raise RequestError("bad_request", f"{name} must be {choices}, or be left out")
    return str(label or "")


def _as_json(namespace: StoredNamespace) -> dict[str, object]:
    shown: dict[str, object] = {
        "id": namespace.namespace.hex(),
        "title": namespace.title,
        "supports_url_encoding": True,
    }
    if namespace.jurisdiction:
        shown["jurisdiction"] = namespace.jurisdiction
    if namespace.mode:
        shown["mode"] = namespace.mode
    return shown
