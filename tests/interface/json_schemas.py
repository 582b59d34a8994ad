"""The facts of a JSON Schema, from /openapi.json or from a type that msgspec describes."""

from dataclasses import dataclass
from typing import Any, Final

import msgspec

from tests.interface.facts import Direction, Facts

Schema = dict[str, Any]

_DEMANDS: Final = (
    *("minimum", "maximum", "minLength", "maxLength", "minItems", "maxItems", "minProperties"),
    "pattern",
)
_PREFIXES: Final = {"accepts": "request", "returns": "response"}


@dataclass
class SchemaReader:
    """Adds the facts of schemas. `named` has those to which they refer.

    If their names are public, each becomes a subject of its own.
    """

    facts: Facts
    named: dict[str, Schema]
    has_public_names: bool = False

    def read(self, schema: Schema, direction: Direction, *path: str, **properties: Any) -> None:
        """Add the subject `path`, and all that is below it."""
        subject = self.facts.add(*path, **properties)
        name = schema.get("$ref", "").rpartition("/")[2]
        if name and self.has_public_names:
            self.facts.add(subject, **{direction: [name]})
            if (own := f"{_PREFIXES[direction]} {name}") not in self.facts:
                self.read(self.named[name], direction, own)
        elif name:
            self.read(self.named[name], direction, subject)
        for member in schema.get("anyOf", ()):
            self.read(member, direction, subject)
        if "default" in schema and direction == "accepts":
            self.facts.add(subject, default=repr(schema["default"]))
        self._read_value(schema, direction, subject)
        self._read_parts(schema, direction, subject)

    def _read_value(self, schema: Schema, direction: Direction, subject: str) -> None:
        fixed = schema.get("enum", ())
        kinds = [schema["type"]] if "type" in schema else [json_type(value) for value in fixed]
        if direction == "returns":
            self.facts.add(subject, returns=kinds, values=fixed)
            return
        demands = {name: schema.get(name) for name in _DEMANDS}
        self.facts.add(subject, accepts=kinds, choices=fixed, **demands)

    def _read_parts(self, schema: Schema, direction: Direction, subject: str) -> None:
        presence = "required" if direction == "accepts" else "always"
        for name, part in schema.get("properties", {}).items():
            is_there = name in schema.get("required", ())
            self.read(part, direction, subject, name, **{presence: is_there})
        for index, part in enumerate(schema.get("prefixItems", ())):
            self.read(part, direction, subject, f"item {index}")
        for keyword in ("items", "additionalProperties", "contentSchema"):
            if isinstance(part := schema.get(keyword), dict):
                self.read(part, direction, subject, "each")


def add_result(facts: Facts, kind: type, *path: str) -> None:
    """Add the facts of a result that msgspec encodes."""
    (schema,), named = msgspec.json.schema_components([kind])
    SchemaReader(facts, named).read(schema, "returns", *path)


def json_type(value: object) -> str:
    """Return the name that JSON Schema has for the type of a decoded value."""
    names = {str: "string", int: "integer", float: "number", bool: "boolean"}
    return (names | {list: "array", dict: "object"}).get(type(value), "null")
