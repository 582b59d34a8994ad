"""The public names of the JavaScript client, from kvp2p.d.ts.

This reads only the part of TypeScript that the file uses, so the test needs no Node.js. The
compiler would not do either: it accepts a renamed option, if the option is optional.
"""

import re
from collections.abc import Iterator
from typing import Final

from scripts.programs import ROOT
from tests.interface.facts import Direction, Facts

DECLARATIONS: Final = ROOT / "kvp2p/client/js/kvp2p.d.ts"
_COMMENT: Final = re.compile(r"/\*.*?\*/|//[^\n]*", re.DOTALL)
_DECLARATION: Final = re.compile(
    r"(?:type (\w+) = (.*);|(class|interface) (\w+)(?: extends (.*?))? (\{.*\}))"
)
_MEMBER: Final = re.compile(r'(?:readonly )?"?([\w-]+)"?(\??)(?:: (.*)|(\(.*))')
_TAG: Final = re.compile(r'\{ (?:op|type): ("\w+")')  # tells the objects of a union apart
_PREFIXES: Final = {"accepts": "option", "returns": "result"}


def javascript(text: str | None = None) -> Facts:
    """Return the classes, and the types that they accept or return."""
    return _TypeReader(text or DECLARATIONS.read_text()).facts


def _split(text: str, separators: str) -> Iterator[str]:
    """Yield the parts of a text between the separators that are in no brackets."""
    depth = start = 0
    for at, character in enumerate(text + separators[0]):
        if character in separators and not depth:
            if part := text[start:at].strip():
                yield part
            start = at + 1
        elif character in "([{<":
            depth += 1
        elif character in ")]}>" and text[at - 1 : at + 1] != "=>":
            depth -= 1


class _TypeReader:
    def __init__(self, text: str) -> None:
        self.facts = Facts()
        self._types: dict[str, str] = {}
        self._classes: dict[str, tuple[str | None, str]] = {}
        for declaration in re.split(r"\bexport ", " ".join(_COMMENT.sub("", text).split()))[1:]:
            found = _DECLARATION.fullmatch(declaration.strip())
            assert found is not None, f"unknown kind of declaration: {declaration[:60]}"
            alias, meaning, kind, name, bases, body = found.groups()
            if kind == "class":
                self._classes[name] = bases, body
            else:
                parts = [meaning] if alias else [*_split(bases or "", ","), body]
                self._types[alias or name] = " & ".join(parts)
        for name, (base, body) in self._classes.items():
            subject = self.facts.add(f"class {name}", extends=base)
            self._members(body[1:-1], "returns", subject)

    def _type(self, text: str, direction: Direction, subject: str) -> None:
        if len([*_split(text, "=")]) > 1:  # a function: only its presence counts
            self.facts.add(subject, **{direction: ["function"]})
            return
        for part in _split(text, "|&"):
            self._part(part.removeprefix("readonly "), direction, subject)

    def _part(self, text: str, direction: Direction, subject: str) -> None:
        name, inner = text, ""
        if text.endswith("[]"):
            name, inner = "Array", text[:-2]
        elif text.startswith("("):
            return self._type(text[1:-1], direction, subject)
        elif text.startswith("{"):
            name = "object"
            own = self.facts.add(subject, tag[1]) if (tag := _TAG.match(text)) else subject
            self._members(text[1:-1], direction, own)
        elif text.startswith('"'):
            name = "string"
            self.facts.add(subject, values=[text.strip('"')])
        elif text.endswith((">", "]")):
            name, inner = re.split(r"[<\[]", text[:-1], maxsplit=1)
            name = name or "Tuple"
        elif text in self._types and (own := f"{_PREFIXES[direction]} {text}") not in self.facts:
            self._type(self._types[text], direction, self.facts.add(own))
        self.facts.add(subject, **{direction: [name]})
        for number, argument in enumerate(_split(inner, ","), 1):
            self._type(argument, direction, self.facts.add(subject, f"{name} part {number}"))
        return None

    def _members(self, text: str, direction: Direction, subject: str) -> None:
        for member in _split(text, ";"):
            if member.startswith("private "):
                continue
            found = _MEMBER.fullmatch(member)
            assert found is not None, f"unknown kind of member: {member[:60]}"
            name, optional, kind, signature = found.groups()
            if signature:
                self._method(signature, self.facts.add(subject, name))
            else:
                presence = "required" if direction == "accepts" else "always"
                own = self.facts.add(subject, name, **{presence: not optional})
                self._type(kind, direction, own)

    def _method(self, signature: str, subject: str) -> None:
        parameters, *result = _split(signature, ":")
        for number, parameter in enumerate(_split(parameters[1:-1], ","), 1):
            name, kind = parameter.split(": ", 1)
            own = self.facts.add(subject, f"parameter {number}", required=not name.endswith("?"))
            self._type(kind, "accepts", own)
        for kind in result:
            self._type(kind, "returns", self.facts.add(subject, "result"))
