"""The targets of `scripts/fuzz` that take bytes as input, by name."""

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from scripts.programs import ROOT
from tests.fuzz import codec_targets, edge_targets, http_target, join_target, repeated_target
from tests.fuzz.mutation import mutate

CORPUS: Final = ROOT / "tests" / "fuzz" / "corpus"


class Target(NamedTuple):
    """A part of kvp2p that takes bytes as input. `feed` raises an error when an input reveals a
    bug. `seeds` returns the first inputs, most of them valid. The fuzzer makes others from them.
    """

    feed: Callable[[bytes], None]
    seeds: Callable[[], list[bytes]]


TARGETS: Final[dict[str, Target]] = {
    "mesh": Target(codec_targets.feed_mesh, partial(codec_targets.seeds, "mesh")),
    "local": Target(codec_targets.feed_local, partial(codec_targets.seeds, "local")),
    "cbor": Target(codec_targets.feed_cbor, partial(codec_targets.seeds, "cbor")),
    "delta": Target(edge_targets.feed_delta, edge_targets.delta_seeds),
    "edges": Target(edge_targets.feed_edges, edge_targets.edges_seeds),
    "http": Target(http_target.feed_http, http_target.seeds),
    "repeated": Target(repeated_target.feed_repeated, repeated_target.seeds),
    "join": Target(join_target.feed_join, join_target.join_seeds),
    "connection": Target(join_target.feed_connection, join_target.connection_seeds),
    "certificate": Target(join_target.feed_certificate, join_target.certificate_seeds),
}


def corpus_files(target: str) -> list[Path]:
    """Return the saved inputs that once found a bug."""
    return sorted((CORPUS / target).glob("*"))


def find_fault(target: Target, data: bytes) -> str:
    """Feed an input, and return the error that it caused, or "" for none."""
    try:
        target.feed(data)
    except Exception as error:  # noqa: BLE001  every error is a bug
        return f"{type(error).__name__}: {error}"
    return ""


def find_first_fault(
    target: Target, random: Random, inputs: Sequence[bytes], is_over: Callable[[int], bool]
) -> tuple[int, bytes, str]:
    """Feed mutated inputs until one reveals a bug, or until `is_over` returns true. `is_over` gets
    the number of inputs so far. Return the number of inputs, the input that revealed the bug, and
    the error that it caused. If no input reveals a bug, the last two are b"" and "".
    """
    count = 0
    while not is_over(count):
        data = mutate(random, inputs)
        count += 1
        fault = find_fault(target, data)
        if fault:
            return count, data, fault
    return count, b"", ""
