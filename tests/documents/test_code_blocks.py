"""Each example in the documents is complete, even if it needs machines that no test has."""

import re
import shlex
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from textwrap import dedent

import pytest

from tests.cli.command_tree import parse
from tests.documents.pages import DOCUMENTS

# A command up to the end of its line, a comment, or an operator of the shell.
COMMAND = re.compile(
    r"""(?:^|\$\(|[|;] )kvp2p ((?:'[^']*'|"[^"]*"|[^\n'"#|;&<>)])*)""", re.MULTILINE
)


def blocks_in(language: str) -> Iterator[str]:
    for document in DOCUMENTS:
        text = document.read_text(encoding="utf-8")
        yield from map(dedent, re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL))


def test_python_examples_define_each_name_that_they_use(tmp_path: Path) -> None:
    for number, block in enumerate(blocks_in("python")):
        (tmp_path / f"example_{number}.py").write_text(block)
    options = ["--isolated", "--no-cache", "--select", "F"]
    subprocess.run([sys.executable, "-m", "ruff", "check", *options, tmp_path], check=True)


def test_shell_and_toml_examples_have_valid_syntax() -> None:
    subprocess.run(["bash", "-n"], input="".join(blocks_in("sh")).encode(), check=True)
    assert all(map(tomllib.loads, blocks_in("toml")))


@pytest.mark.long
def test_command_line_accepts_each_example(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("KVP2P_LOCAL_DIR", "kv")  # as `kvp2p local start` does
    lines = COMMAND.findall("".join(blocks_in("(?:sh|text)")).replace("\\\n", ""))
    assert len(lines) > 200
    for line in lines:
        parse(shlex.split(line))  # raises an error for wrong usage
