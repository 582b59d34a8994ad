"""Parses the bodies of requests to /admin/v1. `schema/admin_requests.py` declares them.

Decides: the error for an invalid body. It names the field, and says which values are valid. Both
come from the declaration. A type with a pattern explains it in its `description`.
Keeps true: no error repeats a value, because a value may be a secret key.
"""

from collections.abc import Mapping
from typing import NamedTuple

from msgspec import convert, inspect, structs
from starlette.requests import Request

from kvp2p.core.errors import RequestError
from kvp2p.http.api.json_responses import parse_object, read_body
from kvp2p.schema.admin_requests import AdminRequest, ChangeRequest


class _ValidValues(NamedTuple):
    """A description of the valid values of a field, and the limit and the code for its error."""

    text: str
    limit: int | None = None
    error_code: str = "bad_request"


async def read_request[Body: AdminRequest](request: Request, kind: type[Body]) -> Body:
    """Read and parse a body. An empty one has no fields. Raises RequestError if it is invalid."""
    return parse_request(parse_object(await read_body(request) or b"{}"), kind)


def parse_request[Body: AdminRequest](given: Mapping[str, object], kind: type[Body]) -> Body:
    """Return the body with the given JSON fields. Raises RequestError if it is invalid."""
    fields = {field.encode_name: field for field in structs.fields(kind)}
    advice = f"this request takes {', '.join(fields)}"
    if unknown := sorted(given.keys() - fields.keys()):
        raise RequestError("bad_request", f"unknown field {unknown[0][:80]!r}; {advice}")
    if not given and issubclass(kind, ChangeRequest):
        raise RequestError("bad_request", f"the body has no field; {advice}")
    values = {}
    for name, field in fields.items():
        if name in given:
            try:
                values[field.name] = convert(given[name], field.type)
            except ValueError as error:
                raise _invalid(name, field) from error
        elif field.required:
            raise _invalid(f"{name} is missing; it", field)
    return kind(**values)


def _invalid(subject: str, field: structs.FieldInfo) -> RequestError:
    valid = _valid_values(inspect.type_info(field.type))
    return RequestError(valid.error_code, f"{subject} must be {valid.text}", valid.limit)


def _valid_values(kind: inspect.Type) -> _ValidValues:
    match kind:
        case inspect.Metadata(extra_json_schema={"description": text}):
            valid = _ValidValues(text)
        case inspect.Metadata(type=inner, extra={"error_code": code}):
            valid = _valid_values(inner)._replace(error_code=code)
        case inspect.UnionType(types=types):
            choices = [_valid_values(choice) for choice in types]
            valid = choices[0]._replace(text=", or ".join(choice.text for choice in choices))
        case inspect.CollectionType(item_type=item, min_length=least, max_length=most):
            length = _length(least, most, "items")
            valid = _ValidValues(f"a list{length} (each {_valid_values(item).text})", most)
        case inspect.DictType(value_type=value):
            valid = _valid_values(value)
            valid = valid._replace(text=f"an object, of which each value is {valid.text}")
        case inspect.StrType(min_length=least, max_length=most):
            valid = _ValidValues(f"a string{_length(least, most, 'characters')}", most)
        case inspect.IntType(ge=least, le=most):
            bounds = "" if most is None else f" from {least} to {most}"
            valid = _ValidValues(f"a whole number{bounds}", most)
        case inspect.LiteralType(values=words) | inspect.EnumType(cls=words):
            valid = _ValidValues(f"one of {', '.join(map(str, words))}")
        case inspect.StructType(fields=fields):
            each = (f"{field.encode_name}: {_valid_values(field.type).text}" for field in fields)
            valid = _ValidValues(f"an object with {'; '.join(each)}")
        case inspect.AnyType():
            valid = _ValidValues("any JSON")
        case inspect.BoolType():
            valid = _ValidValues("true or false")
        case _:
            assert isinstance(kind, inspect.NoneType), f"{kind} needs a case here"
            valid = _ValidValues("null")
    return valid


def _length(least: int | None, most: int | None, unit: str) -> str:
    if most is None:
        return f" of {least} or more {unit}" if least else ""
    return f" of {least or 0} to {most} {unit}"
