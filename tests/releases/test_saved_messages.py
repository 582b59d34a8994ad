"""This release encodes the messages of the release before as that did, or appends fields."""

from collections.abc import Callable
from typing import Any, Final

import cbor2
import pytest
from msgspec import msgpack, structs

from kvp2p.core.edges import messages as edges
from kvp2p.core.edges.packing import unpack
from kvp2p.runtime.ipc.messages import SOCKET_VERSION, Hello
from tests.core.wire.saved_formats import FORMATS
from tests.releases.saved_files import releases_with, saved_folder

# The arrays of the protocols whose messages may grow. A signed one begins with its edge protocol.
ARRAY_OF: Final[dict[str, Callable[[bytes], Any]]] = {
    "handshake": cbor2.loads,
    "join": cbor2.loads,
    "socket": lambda data: msgpack.decode(data[4:]),
    "edge": msgpack.decode,
    "report": lambda data: msgpack.decode(data[1:]),
    "delta": lambda data: msgpack.decode(unpack(data[1:])),
    "range": lambda data: msgpack.decode(unpack(data[1:])),
}


def is_kept(protocol: str, saved: bytes) -> bool:
    """Return whether the release that has saved a message reads the same in today's encoding."""
    message: Any = FORMATS[protocol].decode(saved)
    encoded = FORMATS[protocol].encode(message)
    if protocol not in ARRAY_OF or message.__struct_config__.forbid_unknown_fields:
        return encoded == saved
    before = ARRAY_OF[protocol](saved)
    return bool(ARRAY_OF[protocol](encoded)[: len(before)] == before)


@pytest.mark.parametrize("release", releases_with("saved_messages.txt"))
def test_each_message_keeps_its_fields(release: str) -> None:
    text = (saved_folder(release) / "saved_messages.txt").read_text()
    lines = [line.split(" ", 2) for line in text.splitlines()]
    hello = next(digits for _, digits, meaning in lines if meaning.startswith("Hello(role="))
    # Processes with different versions of the socket exchange nothing but their Hello.
    same_socket = msgpack.decode(bytes.fromhex(hello)[4:], type=Hello).version == SOCKET_VERSION
    for protocol, digits, meaning in lines:
        if protocol != "socket" or same_socket:
            assert is_kept(protocol, bytes.fromhex(digits)), meaning


def test_appended_field_is_allowed_and_a_changed_one_is_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    saved = edges.encode(edges.UploadEnd(7))

    def is_kept_with(encode: Callable[[Any], bytes]) -> bool:
        monkeypatch.setitem(FORMATS, "edge", FORMATS["edge"]._replace(encode=encode))
        return is_kept("edge", saved)

    assert is_kept_with(lambda _: msgpack.encode([*msgpack.decode(saved), "later"]))
    assert not is_kept_with(lambda message: edges.encode(structs.replace(message, upload=8)))
    assert not is_kept_with(lambda _: msgpack.encode(msgpack.decode(saved)[:-1]))
