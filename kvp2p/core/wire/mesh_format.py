"""The messages about a link between members.

One websocket message is one CBOR array of one or more messages. `core/data/messages.py` declares
the messages of the replica. `DESIGN.md` describes how the format changes between versions.
"""

from typing import Annotated, Final

from kvp2p.core.data.messages import Lane
from kvp2p.core.errors import RemoteProtocolError
from kvp2p.core.formats import UINT32_MAX, ArrayStruct, Count, Unsigned, between
from kvp2p.core.limits import MESH_MESSAGE_BYTES_MAX

PACK_HEAD_BYTES: Final = 5  # the longest head that `pack` adds
ELEMENT_BYTES_MAX: Final = MESH_MESSAGE_BYTES_MAX - PACK_HEAD_BYTES


class Ping(ArrayStruct, frozen=True, tag=32):
    """Request a Pong with the same number."""

    number: Unsigned


class Pong(ArrayStruct, frozen=True, tag=33):
    """The answer to a Ping. `clock_ns` is the CLOCK_MONOTONIC of the node that answers."""

    number: Unsigned
    clock_ns: Count


class Credit(ArrayStruct, frozen=True, tag=34):
    """The receiver has consumed `taken_bytes` of a lane, so the sender may send as many more.

    All lanes except CONTROL have credit. It limits their bytes that are not consumed [I9].
    """

    lane: Lane
    taken_bytes: Annotated[int, between(1, UINT32_MAX)]

    def check(self) -> None:
        """Check the lane."""
        if self.lane is Lane.CONTROL:
            raise RemoteProtocolError("the control lane has no credit")


class ReceiptRequest(ArrayStruct, frozen=True, tag=35):
    """Request a Receipt as soon as this payload has arrived."""


class Receipt(ArrayStruct, frozen=True, tag=36):
    """The answer to the oldest open ReceiptRequest. The sender learns the rate of the line."""


# Messages about a link itself. They use the control lane, and only `net/members/link.py` handles
# them.
LinkMessage = Ping | Pong | Credit | ReceiptRequest | Receipt
LINK_MESSAGES: Final = (Ping, Pong, Credit, ReceiptRequest, Receipt)
