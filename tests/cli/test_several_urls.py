"""Every command moves to the next address of --url if a node cannot be reached."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cli.conftest import FakeNode, Result
from tests.client.rig import NOWHERE

Run = Callable[..., Result]


@pytest.mark.parametrize(
    "command",
    [
        "get settings k",
        "put settings k v",
        "delete settings k",
        "list settings",
        "export settings",
        "import settings FILE",
        "namespace create shop",
        "token list",
        "account create shop",
    ],
)
def test_command_uses_the_second_node_if_the_first_is_down(
    kvp2p: Run, node: FakeNode, tmp_path: Path, command: str
) -> None:
    node.values[b"k"] = (b"v", None)
    file = tmp_path / "bulk.json"
    file.write_text(json.dumps([{"key": f"k{number}", "value": "v"} for number in range(300)]))
    arguments = command.replace("FILE", str(file)).split()
    assert kvp2p(*arguments, "--url", NOWHERE).status == 3
    result = kvp2p(*arguments, "--url", f"{NOWHERE}, {node.url}")
    assert result.status == 0, result.err


def test_write_without_an_answer_is_not_sent_to_the_next_node(kvp2p: Run, node: FakeNode) -> None:
    node.cuts_writes = True
    assert kvp2p("put", "settings", "k", "v", "--url", f"{node.url},{node.url}").status == 4
    assert len(node.writes()) == 1
