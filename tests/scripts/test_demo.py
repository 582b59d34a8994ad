"""Two parts of `scripts/demo`. Its reader of translation catalogues gives the same results as the
standard library. Its comparison of nodes finds every difference.
"""

import gettext
from pathlib import Path
from typing import cast

import pycountry
import trio

from kvp2p.client import Found
from kvp2p.schema.response import Response
from scripts.programs.cluster.cluster import Cluster
from scripts.programs.demo.catalogues import read_catalogue, read_catalogues
from scripts.programs.demo.steps import Demo, contains_any
from scripts.programs.outcome_client import OutcomeClient


def test_every_entry_of_a_catalogue_is_read_except_its_header() -> None:
    path = Path(pycountry.__file__).parent / "locales" / "de" / "LC_MESSAGES" / "iso4217.mo"
    with path.open("rb") as file:
        translations = gettext.GNUTranslations(file)
    entries = dict(read_catalogue(path))
    assert len(entries) > 100
    assert "" not in entries
    assert {text: translations.gettext(text).encode() for text in entries} == entries


def test_catalogues_give_over_55_000_valid_keys() -> None:
    entries = read_catalogues()
    assert len(entries) > 55_000
    assert entries["iso3166-1/de/Germany"] == b"Deutschland"
    assert max(len(key.encode()) for key in entries) <= 512


def test_clear_text_in_a_file_is_found(tmp_path: Path) -> None:
    file = tmp_path / "data"
    file.write_bytes(bytes(5_000) + b"Deutschland" + bytes(5_000))
    assert contains_any(file, [b"Frankreich", b"Deutschland"])
    assert not contains_any(file, [b"Frankreich", b"Deutschlande"])
    file.write_bytes(b"")
    assert not contains_any(file, [b"Deutschland"])


class FakeClient:
    """The client of a node that has these values."""

    def __init__(self, values: dict[str, bytes]) -> None:
        self.values = values

    async def get(
        self, _namespace: str, key: str, *, min_version: str | None = None
    ) -> Found | None:
        return (await self.get_many("", [key]))[0]

    async def get_many(self, _namespace: str, keys: list[str]) -> list[Found | None]:
        await trio.lowlevel.checkpoint()
        found = (self.values.get(key) for key in keys)
        return [None if value is None else Found(Response(200, [], value)) for value in found]


async def compare_nodes(entries: dict[str, bytes], *nodes: dict[str, bytes]) -> Demo:
    demo = Demo(Cluster(), entries)
    clients = {
        f"n{number}": cast("OutcomeClient", FakeClient(values))
        for number, values in enumerate(nodes, 1)
    }
    await demo.compare(clients, "comparison")
    return demo


async def test_equal_nodes_pass_the_comparison() -> None:
    entries = {f"k{number}": b"%d" % number for number in range(500)}
    demo = await compare_nodes(entries, dict(entries), dict(entries), dict(entries))
    assert demo.comparisons == 1_500
    assert demo.summary.is_good


async def test_one_wrong_or_missing_value_fails_the_demo() -> None:
    entries = {f"k{number}": b"%d" % number for number in range(500)}
    assert not (await compare_nodes(entries, entries, {**entries, "k77": b"78"})).summary.is_good
    without_k3 = {key: entries[key] for key in entries if key != "k3"}
    assert not (await compare_nodes(entries, entries, without_k3)).summary.is_good
