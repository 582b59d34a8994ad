"""An edge behind a real connection of 32 kbit/s, with a round trip of 600 ms."""

import os

import pytest

from scripts.programs.bench.edges.thin_line import NAMESPACE, shop

pytestmark = [pytest.mark.slow, pytest.mark.long]


def test_till_writes_and_reads_while_a_large_value_fills_its_line() -> None:
    receipts = os.urandom(24_000)  # they need longer than the usual deadline of a write
    with shop(edges=1) as site:
        (till,) = site.edges
        site.line.throttle(32)
        site.member.put(NAMESPACE, "video", os.urandom(400_000))
        till.put(NAMESPACE, "receipts", receipts)
        till.put(NAMESPACE, "sale", b"420")
        site.line.throttle(0, 0)
        assert site.member.get(NAMESPACE, "receipts") == receipts
        assert till.get(NAMESPACE, "sale") == b"420"
