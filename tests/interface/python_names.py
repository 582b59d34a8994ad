"""The public Python names: the classes of `kvp2p`, its `client` and `testing`, and the mirrors."""

import dataclasses
import inspect
import re
from collections.abc import Callable, Iterator
from functools import cached_property
from types import NoneType, UnionType
from typing import Any, Final, Literal, TypeVar, Union, get_args, get_origin, get_type_hints

import kvp2p
import kvp2p.client
import kvp2p.testing
from kvp2p.client import mirror
from tests.interface.facts import Direction, Facts

_NOT_PUBLIC: Final = ("blame", "given", "is_misdirected", "is_missing_namespace")
# Users create only these. The constructors of results and errors are not public.
_CREATED: Final = (
    "Client",
    "AsyncClient",
    "Replica",
    "KeyPut",
    "KeyDelete",
    "KeyIncrement",
    "LocalCluster",
)
_IMPORTED_LATE: Final = {"Mirror": mirror.Mirror, "ThreadMirror": mirror.ThreadMirror}


def python() -> Facts:
    """Return the classes with their bases, attributes and methods."""
    names = {f"kvp2p.{name}": getattr(kvp2p, name) for name in (*kvp2p.__all__, "Replica")}
    for module in (kvp2p.client, kvp2p.testing):
        names |= {f"{module.__name__}.{name}": getattr(module, name) for name in module.__all__}
    names |= {f"kvp2p.client.mirror.{name}": kind for name, kind in _IMPORTED_LATE.items()}
    facts = Facts()
    for name, kind in names.items():
        facts.add(name)
        if not isinstance(kind, type):
            continue
        bases = [
            base.__name__
            for base in kind.__mro__[1:-1]
            if base in names.values() or base.__module__ in ("builtins", "collections.abc")
        ]
        facts.add(name, values=bases)
        if name.rpartition(".")[2] in _CREATED:
            _add_function(facts, kind.__init__, name, "constructor")
        for attribute, annotation in _attributes_of(kind):
            if not attribute.startswith("_") and attribute not in _NOT_PUBLIC:
                _add_type(facts, annotation, "returns", name, attribute)
        for attribute, member in inspect.getmembers(kind, inspect.isfunction):
            is_protocol = re.fullmatch("__a?(enter|exit)__", attribute)
            if member.__module__.startswith("kvp2p"):
                if is_protocol:
                    facts.add(name, attribute)
                elif not attribute.startswith("_"):
                    _add_function(facts, member, name, attribute)
    return facts


def _attributes_of(kind: type) -> Iterator[tuple[str, Any]]:
    """Yield the name and the type of each field, property and attribute that `__init__` sets."""
    for name, annotation in get_type_hints(kind).items():
        if annotation is not dataclasses.KW_ONLY:
            is_constant = str(annotation).startswith("typing.ClassVar")
            yield name, get_args(annotation)[0] if is_constant else annotation
    for base in kind.__mro__:
        if not base.__module__.startswith("kvp2p"):
            continue
        for name, member in vars(base).items():
            if isinstance(member, property | cached_property) and not name.startswith("_"):
                getter = member.fget if isinstance(member, property) else member.func
                yield name, get_type_hints(getter)["return"]
            elif isinstance(member, bool):
                yield name, bool
        for name in re.findall(r"(?m)^ +self\.(\w+)(?::[^=]+)? = ", inspect.getsource(base)):
            if not inspect.isfunction(getattr(kind, name, None)):
                yield name, Any


def _add_function(facts: Facts, function: Callable[..., object], *path: str) -> None:
    late = {**_IMPORTED_LATE, "Client": kvp2p.Client}
    signature = inspect.signature(function, eval_str=True, locals=late)
    is_async = inspect.iscoroutinefunction(function)
    subject = facts.add(*path, call="awaited" if is_async else "plain")
    for position, parameter in list(enumerate(signature.parameters.values()))[1:]:
        is_required = parameter.default is parameter.empty
        own = facts.add(
            subject,
            parameter.name,
            required=is_required,
            default=None if is_required else repr(parameter.default),
            position=None if parameter.kind is parameter.KEYWORD_ONLY else position,
        )
        _add_type(facts, parameter.annotation, "accepts", own)
    if path[-1] != "constructor":
        _add_type(facts, signature.return_annotation, "returns", subject, "result")


def _add_type(facts: Facts, annotation: Any, direction: Direction, *path: str) -> None:
    subject = facts.add(*path)
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin in (Union, UnionType):
        for member in arguments:
            _add_type(facts, member, direction, subject)
    elif origin is Literal:
        fixed = "choices" if direction == "accepts" else "values"
        kinds = [type(value).__name__ for value in arguments]
        facts.add(subject, **{direction: kinds, fixed: arguments})
    elif annotation not in (Any, object) and not isinstance(annotation, TypeVar):
        name = "None" if annotation in (None, NoneType) else (origin or annotation).__name__
        facts.add(subject, **{direction: [name]})
        for number, argument in enumerate(arguments if origin is not Callable else (), 1):
            if argument is not Ellipsis:
                _add_type(facts, argument, direction, subject, f"{name} part {number}")
