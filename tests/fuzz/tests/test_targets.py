"""Saved inputs and some thousand random ones do not break the codecs, gateways and flags."""

from random import Random

import pytest

from tests.fuzz.flag_costs import costs_of_seed, excesses
from tests.fuzz.targets import TARGETS, corpus_files, find_fault, find_first_fault


@pytest.mark.parametrize("name", TARGETS)
def test_saved_inputs_break_the_target_no_more(name: str) -> None:
    assert {
        file.name: fault
        for file in corpus_files(name)
        if (fault := find_fault(TARGETS[name], file.read_bytes()))
    } == {}


@pytest.mark.long
@pytest.mark.parametrize("name", ["join", "connection", "certificate", "delta", "repeated"])
def test_first_inputs_do_not_break_the_target(name: str) -> None:
    target = TARGETS[name]
    assert [find_fault(target, seed) for seed in target.seeds()] == [""] * len(target.seeds())


def find_with(name: str, seed: int, count: int) -> tuple[bytes, str]:
    """Feed up to `count` random inputs. Return the first that breaks the target, and its error."""
    target = TARGETS[name]
    _, data, fault = find_first_fault(
        target, Random(seed), target.seeds(), lambda fed: fed >= count
    )
    return data, fault


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "count"),
    [
        ("mesh", 2_000),
        ("local", 1_000),
        ("cbor", 2_000),
        ("delta", 2_000),
        ("edges", 30),
        ("http", 200),
        ("repeated", 200),
        ("join", 500),
        ("connection", 200),
        ("certificate", 2_000),
    ],
)
@pytest.mark.long
def test_random_inputs_do_not_break_the_target(name: str, count: int) -> None:
    assert find_with(name, 1, count) == (b"", "")


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("name", "count"),
    [
        ("mesh", 4_000),
        ("local", 2_000),
        ("cbor", 4_000),
        ("edges", 150),
        ("http", 500),
        ("repeated", 500),
        ("join", 2_000),
        ("connection", 1_000),
        ("certificate", 8_000),
    ],
)
def test_many_more_random_inputs_do_not_break_the_target(name: str, count: int) -> None:
    assert find_with(name, 2, count) == (b"", "")


@pytest.mark.exhaustive
def test_random_flags_take_the_time_and_memory_that_are_counted() -> None:
    assert {seed: found for seed in range(150) if (found := excesses(costs_of_seed(seed)))} == {}
