"""The shorter forms of fields in CBOR. A declaration selects one with `Packing`.

    PAIRS, TRIPLES   one flat array, because an inner array takes as long as a dozen numbers
    STEPS            flat pairs of a stamp and a number. Each stamp is sent as its distance from the
                     previous one, and the first from 0. That takes 1 to 5 bytes instead of 9
    SHARED_PREFIXES  flat triples for runs: how many bytes of namespace and key a run shares with
                     the previous one, the other bytes, and its digest. This halves a request
    SIGNED           counters plus COUNTER_MAX, because the subset of CBOR has no negative numbers
    OPERATIONS       see `operation_codec.py`

Keeps true: each value has one packed form. Unpacked stamps ascend.
In and out: `unpack` gets an array with any items, and raises RemoteProtocolError. It checks only
the items that it computes with. msgspec then checks its result against the declared type.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final, NamedTuple

from kvp2p.core.data.messages import Run
from kvp2p.core.errors import LocalProtocolError, RemoteProtocolError
from kvp2p.core.formats import Packing
from kvp2p.core.ids import ID_BYTES
from kvp2p.core.limits import COUNTER_MAX, KEY_BYTES_MAX, RUNS_MAX

Array = list[Any]


class Packer(NamedTuple):
    """The functions that turn the value of a field into an array, and back."""

    pack: Callable[[Any], Array]
    unpack: Callable[[Array], object]


def _flatten(groups: Iterable[Iterable[object]]) -> Array:
    flat: Array = []
    for group in groups:
        flat += group
    return flat


def _group(size: int, flat: Array) -> Array:
    if len(flat) % size:
        raise RemoteProtocolError(f"the items are not in groups of {size}")
    return [*zip(*[iter(flat)] * size)]  # noqa: B905 - `strict` would double the time of one group


def _pack_steps(pairs: Iterable[tuple[int, int]]) -> Array:
    flat: Array = []
    before = 0
    for stamp, number in pairs:
        if stamp <= before:
            raise LocalProtocolError(f"the stamps do not ascend: {stamp:x} after {before:x}")
        flat += (stamp - before, number)
        before = stamp
    return flat


def _unpack_steps(flat: Array) -> Array:
    pairs = []
    stamp = 0
    for step, number in _group(2, flat):
        if type(step) is not int or step < 1:
            raise RemoteProtocolError("the stamps do not ascend")
        stamp += step
        pairs.append((stamp, number))
    return pairs


def _shared_bytes(first: bytes, second: bytes) -> int:
    """Return the length of the longest prefix of both byte strings."""
    differing = (at for at, (a, b) in enumerate(zip(first, second, strict=False)) if a != b)
    return next(differing, min(len(first), len(second)))


def _pack_runs(runs: Iterable[Run]) -> Array:
    flat: Array = []
    before = b""
    for run in runs:
        full_key = b"".join(run.upto)
        shared = _shared_bytes(before, full_key)
        flat += (shared, full_key[shared:], run.digest)
        before = full_key
    return flat


def _unpack_runs(flat: Array) -> Array:
    # A few bytes can repeat a long key. So check both limits here, before msgspec does [I9].
    if len(flat) > 3 * RUNS_MAX:
        raise RemoteProtocolError(f"there are more than {RUNS_MAX} runs")
    runs = []
    before = b""
    for shared, rest, digest in _group(3, flat):
        if type(shared) is not int or type(rest) is not bytes:
            raise RemoteProtocolError("a run must begin with a number and a byte string")
        full_key = before[:shared] + rest
        if len(full_key) > ID_BYTES + KEY_BYTES_MAX:
            raise RemoteProtocolError(f"the key of a run has more than {KEY_BYTES_MAX} bytes")
        if _shared_bytes(before, full_key) != shared:
            raise RemoteProtocolError("a run has a wrong number of shared bytes")
        runs.append(((full_key[:ID_BYTES], full_key[ID_BYTES:]), digest))
        before = full_key
    return runs


def _pack_signed(counters: Iterable[int]) -> Array:
    return [counter + COUNTER_MAX for counter in counters]


def _unpack_signed(items: Array) -> Array:
    return [item - COUNTER_MAX if type(item) is int else item for item in items]


PACKERS: Final[Mapping[Packing, Packer]] = {
    Packing.PAIRS: Packer(_flatten, partial(_group, 2)),
    Packing.TRIPLES: Packer(_flatten, partial(_group, 3)),
    Packing.STEPS: Packer(_pack_steps, _unpack_steps),
    Packing.SHARED_PREFIXES: Packer(_pack_runs, _unpack_runs),
    Packing.SIGNED: Packer(_pack_signed, _unpack_signed),
}
