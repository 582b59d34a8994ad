"""`@fast_dataclass`: a dataclass whose fields must not change. Only the type checker enforces this.

Events and effects are declared with it. A node creates about a dozen of them for each write, and as
frozen dataclasses they would take a tenth of its time. A frozen dataclass sets each field through
`object.__setattr__`, which takes five times as long as a plain assignment.

Instances are compared and hashed by their fields, and mypy rejects assignments to fields, as with
`frozen=True`. Objects that are created rarely (settings, identities) are ordinary frozen
dataclasses.
"""

from dataclasses import dataclass
from typing import dataclass_transform


@dataclass_transform(frozen_default=True)
def fast_dataclass[Class](cls: type[Class]) -> type[Class]:
    """Make a class a dataclass with slots. Its fields must not be assigned to."""
    return dataclass(slots=True, unsafe_hash=True)(cls)
