"""Facts about an interface, and the rule that tells a breaking change from an addition.

A *subject* is a path, such as `kvp2p put > --file`. Each has a few properties. A change is safe if
each saved subject still exists, and its properties have changed only in these ways:

    accepts, choices   the types, and the fixed values, that a caller may send. They may grow, or
                       be dropped: then all are allowed
    min..., max...     limits for a caller. They may widen, or be dropped
    required, pattern  other demands on a caller. They may be dropped. A new subject must not be
                       required, unless its parent is new too
    returns            the types that a caller may get. They may shrink
    values             the fixed values that a caller may get, or the bases of a class. They may
                       grow, because callers ignore those that they do not know
    any other          stays as it is, such as `default`
"""

import json
from collections.abc import Iterator
from typing import Any, Final, Literal

Properties = dict[str, Any]
# `accepts` for what a caller sends, and `returns` for what it gets.
Direction = Literal["accepts", "returns"]

SEPARATOR: Final = " > "
_SETS: Final = ("accepts", "choices", "returns", "values")
_DEMANDS: Final = ("required", "pattern")


class Facts(dict[str, Properties]):
    """The properties of each subject."""

    def add(self, *path: str, **properties: Any) -> str:
        """Add a subject, and return its name. Skip each property that is None or False.

        If the subject exists, the sets are joined, and it is required only if it is both times.
        """
        subject = SEPARATOR.join(path)
        known = self.setdefault(subject, {"required": True} if properties.get("required") else {})
        if properties.pop("required", None) is False:
            known.pop("required", None)
        for name, value in properties.items():
            if name in _SETS and value:
                known[name] = sorted({*known.get(name, ()), *value}, key=str)
            elif name not in _SETS and value is not None and value is not False:
                known[name] = value
        return subject

    def text(self) -> str:
        """Return JSON with one line for each subject."""
        lines = (
            f"{json.dumps(subject)}: {json.dumps(self[subject], sort_keys=True)}"
            for subject in sorted(self)
        )
        return "{\n" + ",\n".join(lines) + "\n}\n"


def breaks(saved: dict[str, Properties], present: dict[str, Properties]) -> Iterator[str]:
    """Yield a sentence for each change that would break a user of the saved interface."""
    for subject, before in saved.items():
        parent = subject.rpartition(SEPARATOR)[0]
        if subject in present:
            for name in sorted({*before, *present[subject]}):
                if fault := _fault(name, before.get(name), present[subject].get(name)):
                    yield f"{subject}: {fault}"
        elif parent in present or parent not in saved:
            yield f"{subject}: was removed or renamed"
    for subject, now in present.items():
        is_new = subject not in saved and subject.rpartition(SEPARATOR)[0] in saved
        if is_new and now.get("required"):
            yield f"{subject}: is new, and required"


def _fault(name: str, before: Any, now: Any) -> str | None:
    """Return why the change of a property breaks users, or None if it does not.

    `before` or `now` is None if the property is missing there.
    """
    if before == now:
        return None
    if name in ("accepts", "choices", *_DEMANDS) or name.startswith(("min", "max")):
        if now is None:
            return None
        if before is None:
            return "is now required" if name == "required" else f"now demands {name} {now}"
    elif before is None:
        return None
    if name in ("accepts", "choices", "values"):
        lost = [item for item in before if item not in (now or ())]
        return f"no longer {'has' if name == 'values' else 'accepts'} {lost}" if lost else None
    if name == "returns":
        added = [kind for kind in now or ["anything"] if kind not in before]
        return f"returned {before}, and may now return {added}" if added else None
    if (name.startswith("min") and now < before) or (name.startswith("max") and now > before):
        return None
    return f"{name} was {before}, and is now {now}"
