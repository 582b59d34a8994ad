"""The files that `kvp2p sync --template` renders from the keys, with Jinja.

Decides: a template is a local file. Values are only its data, and are never rendered themselves.
Keeps true: an undefined name or key is an error, and so is an invalid number without a default.
A value is read only if the template uses it, and the output has a limit [I9].
In and out: a state of the keys in; the parts of a file out. Raises StateRefused, and the errors of
the client.
"""

import json
import shlex
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from io import BytesIO
from pathlib import Path
from typing import Final

from jinja2 import StrictUndefined, TemplateSyntaxError, Undefined
from jinja2.filters import do_float, do_int
from jinja2.sandbox import ImmutableSandboxedEnvironment

from kvp2p.client import RequestFailed
from kvp2p.core.limits import BULK_GET_KEYS_MAX, INLINE_VALUE_BYTES_MAX, VALUE_BYTES_MAX
from kvp2p.tools.failures import usage
from kvp2p.tools.standard_streams import open_file
from kvp2p.tools.sync.followed_keys import FollowedKey, FollowedKeys, StateRefused
from kvp2p.tools.sync.safe_names import why_no_path

_KEPT_BYTES_MAX: Final = 16 << 20  # of values, during one pass; guess


class FileTemplate:
    """The template of an option FILE or FILE:NAME. Raises Failure."""

    def __init__(self, option: str) -> None:
        file, colon, name = option.partition(":")
        self.name = name if colon else Path(file).stem
        if why := why_no_path(self.name):
            usage(f"--template cannot write {self.name!r}: {why}. Name a path within --to")
        environment = _Sandbox(
            undefined=_UndefinedName, keep_trailing_newline=True, finalize=_require_data
        )
        environment.filters["fromjson"] = lambda text: json.loads(str(text))
        # Jinja's own filters turn a text that is no number into 0.
        environment.filters["int"] = partial(_number, do_int)
        environment.filters["float"] = partial(_number, do_float)
        environment.filters["quote"] = lambda text: shlex.quote(str(text))
        try:
            with open_file(Path(file)) as stream:
                self.text = stream.read().decode()
            self._template = environment.from_string(self.text)
        except UnicodeDecodeError:
            usage(f"the template {file} is not UTF-8")
        except TemplateSyntaxError as error:
            usage(f"the template {file} is invalid in line {error.lineno}: {error.message}")

    def render(
        self,
        read: Callable[[str], bytes],
        names: Collection[str],
        write: Callable[[bytes], object],
    ) -> None:
        """Pass the output to `write`. Each of `names` is a key, whose value `read` returns."""
        size = 0
        try:
            for text in self._template.generate(keys=_KeyTexts(read, names)):
                size += len(part := text.encode())
                if size > VALUE_BYTES_MAX:
                    raise ValueError(f"its output exceeds the limit of {VALUE_BYTES_MAX} bytes")
                write(part)
        except RequestFailed:
            raise
        except Exception as error:  # the expressions of a template can raise any error
            raise StateRefused(f"the template of {self.name} has failed: {error}") from error


def _number(
    convert: Callable[..., float | None],
    text: object,
    default: float | None = None,
    *base: int,
    **options: int,
) -> float:
    if (number := convert(text, default, *base, **options)) is None:
        raise ValueError("a value is not a number, and its filter has no default")
    return number


class TemplateValues:
    """Reads the values of one state for its templates, when they ask for them.

    A small value comes with the small ones after it, so a loop needs few requests.
    """

    def __init__(self, followed: FollowedKeys, keys: Mapping[str, FollowedKey]) -> None:
        self._followed = followed
        self._keys = keys
        self._small = sorted(name for name in keys if keys[name].size <= INLINE_VALUE_BYTES_MAX)
        self._values: dict[str, bytes] = {}

    def read(self, name: str) -> bytes:
        if name not in self._values:
            if sum(map(len, self._values.values())) > _KEPT_BYTES_MAX:
                self._values.clear()
            first = bisect_left(self._small, name)
            names = self._small[first : first + BULK_GET_KEYS_MAX]
            wanted = [self._keys[near] for near in (names if name in names else [name])]
            for found, copy in self._followed.read_values(wanted):
                copy((value := BytesIO()).write)
                self._values[found] = value.getvalue()
        return self._values[name]


class _KeyTexts(Mapping[str, str]):
    """The variable `keys` of a template, in the order of the names."""

    def __init__(self, read: Callable[[str], bytes], names: Collection[str]) -> None:
        self._read = read
        self._names = names

    def __getitem__(self, name: str) -> str:
        if name not in self._names:
            raise KeyError(name)
        try:
            return self._read(name).decode()
        except UnicodeDecodeError:
            raise ValueError(f"the value of {name!r} is not UTF-8") from None

    def __contains__(self, name: object) -> bool:
        return name in self._names

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(self._names))

    def __len__(self) -> int:
        return len(self._names)


class _Sandbox(ImmutableSandboxedEnvironment):
    """Jinja would answer `keys["items"]` with the method if there is no such key."""

    def getitem(self, obj: object, argument: object) -> object:
        if isinstance(obj, _KeyTexts) and argument not in obj:
            return self.undefined(hint=f"there is no key {argument!r}")
        return super().getitem(obj, argument)


class _UndefinedName(StrictUndefined):
    """Also fails inside a list, where Jinja would print the word `Undefined`."""

    __repr__ = StrictUndefined.__str__


def _require_data(printed: object) -> object:
    if callable(printed) and not isinstance(printed, Undefined):
        raise TypeError('it prints a method; for a key with this name, write keys["NAME"]')
    return printed
