"""Makes new inputs by random changes to given ones. Tests use this module. `scripts/fuzz` uses it
if atheris does not exist for this version of Python.

Keeps true: the same random numbers and inputs give the same new input.
"""

from collections.abc import Sequence
from random import Random
from typing import Final

INPUT_BYTES_MAX: Final = 8_192
_NUMBERS: Final = (
    0,
    1,
    0x17,
    0x18,
    0x19,
    0x1A,
    0x1B,
    0x1F,
    0x40,
    0x58,
    0x5F,
    0x7F,
    0x80,
    0x98,
    0x9F,
    0xF4,
    0xF6,
    0xFF,
)


def mutate(random: Random, inputs: Sequence[bytes]) -> bytes:
    """Return a copy of one of the inputs with one to four changes."""
    data = bytearray(random.choice(inputs)[:INPUT_BYTES_MAX])
    for _ in range(random.choice((1, 1, 1, 2, 4))):
        _change(random, data, inputs)
    return bytes(data[:INPUT_BYTES_MAX])


def _change(random: Random, data: bytearray, inputs: Sequence[bytes]) -> None:
    at = random.randrange(len(data) + 1)
    end = min(len(data), at + random.choice((1, 1, 2, 4, 8, 64)))
    match random.randrange(6):
        case 0:
            data[at:end] = bytes(random.choice(_NUMBERS) for _ in range(end - at))
        case 1:
            data[at:end] = random.randbytes(end - at)
        case 2:
            del data[at:end]
        case 3:
            data[at:at] = data[at:end] * random.choice((1, 1, 9))
        case 4:
            if at < len(data):
                data[at] ^= 1 << random.randrange(8)
        case _:
            other = random.choice(inputs)
            start = random.randrange(len(other) + 1)
            data[at:end] = other[start : start + random.choice((2, 16, 256))]
