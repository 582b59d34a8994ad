"""Writes the document at /openapi.json from the table of routes, with msgspec's JSON Schemas.

The document is the same at every node, has no secret, and names no host.
Source: OpenAPI 3.1.0. It allows one operation for each path and method. So where a query parameter
selects another *form* of a request, as `?watch` does, the rows are merged.
"""

import re
from functools import cache
from http import HTTPStatus
from typing import Any, Final

import msgspec

from kvp2p.schema.admin_requests import ChangeRequest
from kvp2p.schema.outbox_documents import Queued
from kvp2p.schema.routes.native_json import FailureJson, WatchDataJson, WatchEventJson
from kvp2p.schema.routes.parameters import PARAMETERS
from kvp2p.schema.routes.table import ANY_BYTES, BYTES, FORM, Access, ApiRoute, described_routes
from kvp2p.version import __version__

Fields = dict[str, Any]

_MEDIA: Final[Fields] = {
    BYTES: {"type": "string", "format": "binary"},
    "text/plain": {"type": "string"},
    FORM: {
        "type": "object",
        "required": ["grant_type"],
        "properties": {
            name: {"type": "string"}
            for name in (
                *("grant_type", "subject_token", "subject_token_type"),
                *("code", "code_verifier", "redirect_uri", "iss"),
            )
        },
    },
}
# Separates the meanings of a name that occurs several times in PARAMETERS.
_SUFFIX: Final = re.compile(r"\.\w+")
# Without a format, generators use 32 bits.
_FORMATS: Final = {"integer": "int64", "number": "double"}
_DESCRIPTION: Final = (
    "The native API and the administration of kvp2p; docs/reference/http-api.md explains them. "
    "HEAD works like GET, except for watches and under /admin/v1/nodes. The lengths of keys and "
    "prefixes count bytes of UTF-8. Integers have no decimal point. "
    "After 504, the outcome of a write is unknown."
)


@cache
def openapi_json() -> bytes:
    """Return the document."""
    merged: dict[str, dict[str, ApiRoute]] = {}
    for form in described_routes():
        line, _, selector = form.line.partition("?")
        merged.setdefault(line, {})[selector] = form
    writer = _DocumentWriter()
    paths: Fields = {}
    for line, forms in merged.items():
        method, path = line.split()
        paths.setdefault(path, {})[method.lower()] = writer.operation(line, forms)
    for change in ChangeRequest.__subclasses__():
        writer.schemas[change.__name__]["minProperties"] = 1
    failure = writer.response([ApiRoute("", "", FailureJson, headers="Retry-After")], "An error")
    document = {
        "openapi": "3.1.0",
        "info": {"title": "kvp2p", "version": __version__, "description": _DESCRIPTION},
        "servers": [{"url": "."}],  # relative, because a proxy may add a path
        "security": [{"token": []}],
        "paths": paths,
        "components": {
            "schemas": writer.schemas,
            "responses": {"Failure": failure},
            "securitySchemes": {
                "token": {"type": "http", "scheme": "bearer"},
                "urlToken": {"type": "apiKey", "in": "query", "name": "token"},
            },
        },
    }
    _add_formats(document)
    # The suffix of classes such as KeyPageJson only keeps their names unique in the package.
    text = msgspec.json.encode(document).replace(b'Json"', b'"')
    # Only Python's patterns have \Z. A generator fails at `"items":false`, which repeats maxItems.
    return text.replace(rb'\\Z"', b'$"').replace(b',"items":false', b"")


def _add_formats(part: object) -> None:
    if isinstance(part, dict):
        if number_format := _FORMATS.get(str(part.get("type"))):
            part["format"] = number_format
        part = [*part.values()]
    for item in part if isinstance(part, list) else ():
        _add_formats(item)


class _DocumentWriter:
    """Describes operations, and collects the `schemas` to which they refer."""

    def __init__(self) -> None:
        self.schemas: Fields = {}
        self._schema(WatchDataJson)  # a `contentSchema` refers to it

    def operation(self, line: str, forms: dict[str, ApiRoute]) -> Fields:
        plain = forms[""]
        in_path = re.findall(r"\{(\w+)\}", line)
        names = " ".join(
            f"{selector} {form.parameters}" for selector, form in forms.items()
        ).split()
        operation: Fields = {
            "operationId": plain.operation_id,
            "summary": plain.summary,
            "tags": ["admin" if " /admin/" in line else "keys" if " /v1" in line else "node"],
            "parameters": [
                {"name": name, "in": "path", "required": True} | self._field(name, ".path")
                for name in in_path
            ]
            + [
                {"name": name.partition(".")[0], "in": "header" if name[0].isupper() else "query"}
                | self._field(name)
                | ({"required": True} if name == "namespace.wait" else {})
                for name in dict.fromkeys(names)
            ],
            "responses": {
                str(status): self.response(
                    [] if status == 304 else [*forms.values()], HTTPStatus(status).phrase
                )
                for status in plain.successes
            }
            | {status: {"$ref": "#/components/responses/Failure"} for status in ("4XX", "5XX")},
        }
        if "Prefer" in names:
            # For a delete, a described body would change the result type of generated functions.
            queued = ApiRoute(
                "", "", plain.returns and Queued, headers="Location Preference-Applied"
            )
            operation["responses"]["202"] = self.response([queued], "Queued at this edge")
        if len(forms) > 1:
            operation["description"] = "\n".join(
                f"* {f'With `{selector}`' if selector else 'By default'}: {form.summary}. "
                f"Parameters: {', '.join(_SUFFIX.sub('', form.parameters).split())}."
                for selector, form in forms.items()
            )
        if plain.takes:
            # Without an optional JSON body, generated clients fail, or send `null`.
            is_needed = plain.takes != ANY_BYTES
            operation["requestBody"] = {"required": is_needed} | self._content([plain.takes])
        if plain.access is Access.PUBLIC:
            operation["security"] = []
        elif plain.access is Access.KEYS_OR_URL:
            operation["security"] = [{"token": []}, {"urlToken": []}]
        return operation

    def response(self, forms: list[ApiRoute], description: str) -> Fields:
        headers = {name: self._field(name) for form in forms for name in form.headers.split()}
        content = self._content([form.returns for form in forms if form.returns])
        return {"description": description} | content | ({"headers": headers} if headers else {})

    def _content(self, kinds: list[Any]) -> Fields:
        """Describe the media types in the order of `kinds`: some generators use only the first."""
        found: dict[str, list[Fields]] = {}
        for kind in dict.fromkeys(kinds):
            own_media = "text/event-stream" if kind is WatchEventJson else "application/json"
            for media in kind.split() if isinstance(kind, str) else [own_media]:
                schema = _MEDIA.get(media, {}) if isinstance(kind, str) else self._schema(kind)
                found.setdefault(media, []).append(schema)
        content = {
            media: {"schema": {"anyOf": each} if each[1:] else each[0]}
            for media, each in found.items()
        }
        return {"content": content} if content else {}

    def _field(self, name: str, suffix: str = "") -> Fields:
        kind, description = PARAMETERS.get(name + suffix) or PARAMETERS[name]
        return {"schema": self._schema(kind)} | (
            {"description": description} if description else {}
        )

    def _schema(self, kind: Any) -> Fields:
        place = "#/components/schemas/{name}"
        (schema,), named = msgspec.json.schema_components([kind], ref_template=place)
        self.schemas |= named
        return schema
