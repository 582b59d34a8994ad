"""The table of admin routes in kvp2p/docs/reference/http-api.md, made from the table of routes."""

from typing import Any

from msgspec import structs

from kvp2p.schema.routes.table import ADMIN_ROUTES, ApiRoute
from tests.documents.document_tables import put_between, table_head, table_row

_FIELDS_MAX = 8  # a response with more is named by its schema


def _body(kind: Any) -> str:
    fields = structs.fields(kind) if kind else ()
    names = [(f"`{field.encode_name}`", field.required) for field in fields]
    required = [f"**{name}**" for name, is_required in names if is_required]
    return ", ".join(required + [name for name, is_required in names if not is_required])


def _response(route: ApiRoute) -> str:
    (status,), kind = route.successes, route.returns
    if kind is None:
        return str(status)
    if isinstance(kind, str):
        return f"{status} {kind}"
    fields = structs.fields(kind)
    if len(fields) > _FIELDS_MAX:
        return f"{status} *{kind.__name__.removesuffix('Json')}*"
    return f"{status} " + ", ".join(f"`{field.encode_name}`" for field in fields)


def _row(route: ApiRoute) -> str:
    query = "&".join(f"{name}=" for name in route.query_names)
    request = f"`{route.line}?{query}`" if query else f"`{route.line}`"
    summary = f"{route.summary} (one node)" if route.is_proxied else route.summary
    return table_row(request, summary, route.access.value, _body(route.takes), _response(route))


def markdown() -> str:
    head = table_head("request", "operation", "needs", "body", "response")
    return "\n".join(["", *head, *map(_row, ADMIN_ROUTES), "", ""])


def put_into(text: str) -> str:
    return put_between(text, "<!-- routes: begin -->", markdown(), "<!-- routes: end -->")
