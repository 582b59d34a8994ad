"""An imagined later release, which uses each way in which the edge protocol can grow [E12].

It appends a field to each message and each signed document, and sends a message with a new tag.
Nodes of this release must go on as if it did not.
"""

from functools import cache
from typing import Any, Final, cast

from msgspec import Struct, defstruct, structs

from kvp2p.core.edges import messages
from kvp2p.core.edges.events import PublisherEffect, Transmit
from kvp2p.core.edges.messages import EdgeCertificate, EdgeMessage, SignedDocument
from kvp2p.core.edges.publisher.machine import PublisherMachine
from kvp2p.core.formats import ArrayStruct
from kvp2p.version import EDGE_PROTOCOLS, VersionRange

LATER_PROTOCOLS: Final = VersionRange(EDGE_PROTOCOLS.oldest, EDGE_PROTOCOLS.newest + 1)
LATER_VALUE: Final = ("later", 1)


class LaterMessage(ArrayStruct, frozen=True, tag=999):
    """A kind of message that this release does not know."""

    content: bytes = b"later"


LATER_MESSAGE: Final = cast("EdgeMessage", LaterMessage())


@cache
def grown_type(kind: type[Struct]) -> Any:
    """Return the type of an array with the further field `later`."""
    fields = [("later", tuple[str, int], ("", 0))]
    return defstruct(kind.__name__, fields, bases=(kind,), tag=kind.__struct_config__.tag)


def grown[S: Struct](array: S) -> S:
    """Return a message or a document with a further field."""
    return cast("S", grown_type(type(array))(*structs.astuple(array), LATER_VALUE))


def as_later_release(message: EdgeMessage) -> list[EdgeMessage]:
    """Return what the later release sends in place of a message."""
    if isinstance(message, messages.Renewal | messages.Graft):  # so the link is open
        return [grown(message), LATER_MESSAGE]
    return [grown(message)]


class LaterPublisher(PublisherMachine):
    """The publisher of the later release."""

    protocols = LATER_PROTOCOLS

    def _sign(self, covered: bytes, document: SignedDocument) -> bytes:
        if isinstance(document, EdgeCertificate):
            return super()._sign(covered, structs.replace(document, unknown=(("later?", "1"),)))
        return super()._sign(covered, grown(document))

    def _emit(self, effect: PublisherEffect) -> None:
        if not isinstance(effect, Transmit):
            super()._emit(effect)
            return
        for message in as_later_release(effect.message):
            super()._emit(Transmit(effect.links, message))
