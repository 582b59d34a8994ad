"""Results carry the lag of their node, and commands that read warn of it."""

import json
from collections.abc import Callable

import pytest

from kvp2p import Client
from tests.cli.conftest import TOKEN, FakeNode, Result

Run = Callable[..., Result]
WARNING = "Warning: the node may have missed the writes of the last 42 seconds."


@pytest.fixture(autouse=True)
def lagging(node: FakeNode) -> None:
    node.values[b"theme"] = (b"dark", None)
    node.lag_s = 42


def test_results_and_the_client_have_the_lag(node: FakeNode) -> None:
    with Client(node.url, TOKEN) as client:
        found = client.find("settings", "theme")
        downloaded = client.download("settings", "theme", len)
        page = client.list_page("settings", limit=10)
        assert found is not None
        assert downloaded is not None
        assert {found.lag_s, downloaded.lag_s, page.lag_s, page.keys[0].lag_s, client.lag_s} == {42}
        for node.lag_s in (0, 11):
            assert (client.get("settings", "missing"), client.lag_s) == (None, node.lag_s)


def test_get_prints_the_value_and_warns_on_stderr(kvp2p: Run) -> None:
    result = kvp2p("get", "settings", "theme")
    assert (result.status, result.out) == (0, b"dark")
    assert result.err.startswith(WARNING)
    assert json.loads(kvp2p("get", "settings", "theme", "--json").out)["lag_s"] == 42


def test_missing_key_and_list_also_warn(kvp2p: Run) -> None:
    missing = kvp2p("get", "settings", "missing")
    assert (missing.status, missing.err.startswith(WARNING)) == (1, True)
    assert kvp2p("list", "settings").err.startswith(WARNING)


def test_export_warns_that_its_file_may_be_out_of_date(kvp2p: Run) -> None:
    exported = kvp2p("export", "settings")
    assert json.loads(exported.out) == [{"key": "theme", "value": "dark"}]
    assert WARNING in exported.err


def test_linearizable_read_and_current_node_get_no_warning(kvp2p: Run, node: FakeNode) -> None:
    assert kvp2p("get", "settings", "theme", "--linearizable").err == ""
    node.lag_s = 0
    assert kvp2p("get", "settings", "theme").err == ""
