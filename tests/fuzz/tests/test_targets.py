"""Fuzz targets that take bytes: saved inputs and some thousand random ones do not break them."""

from random import Random

import pytest

from tests.fuzz.targets import (
    TARGETS,
    Target,
    corpus_files,
    find_fault,
    find_first_fault,
)


@pytest.mark.parametrize("name", TARGETS)
def test_saved_inputs_break_the_target_no_more(name: str) -> None:
    assert {
        file.name: fault
        for file in corpus_files(name)
        if (fault := find_fault(TARGETS[name], file.read_bytes()))
    } == {}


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


def test_error_of_a_target_is_found_with_its_input() -> None:
    def feed(data: bytes) -> None:
        if b"!" in data:
            raise ValueError("an exclamation mark")

    target = Target(feed, lambda: [b"quiet", b"loud!"])
    assert find_fault(target, b"loud!") == "ValueError: an exclamation mark"
    count, data, fault = find_first_fault(target, Random(1), target.seeds(), lambda fed: fed >= 100)
    assert fault
    assert b"!" in data
    assert count < 100
