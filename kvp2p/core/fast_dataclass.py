"""`@fast_dataclass`: a dataclass whose fields must not change. Only the type checker enforces this.

Decides: how events and effects are declared.
Keeps true: instances are compared and hashed by their fields. mypy rejects assignments to fields,
as it does with `frozen=True`.

A frozen dataclass sets each field through `object.__setattr__`, which takes five times as long as a
plain assignment. A node creates about a dozen events and effects for each write. When
they were frozen dataclasses, creating them took a tenth of the node's time. Objects that are
created rarely (settings, identities) are ordinary frozen dataclasses.
"""

from dataclasses import dataclass
from typing import dataclass_transform


@dataclass_transform(frozen_default=True)
def fast_dataclass[Class](cls: type[Class]) -> type[Class]:
    """Make a class a dataclass with slots. Its fields must not be assigned to."""
    return dataclass(slots=True, unsafe_hash=True)(cls)
