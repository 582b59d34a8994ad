"""The table of commands, and the folder that it names."""

from collections.abc import Iterator, Mapping

from kvp2p.cli.command_table import COMMANDS, ListedCommand, ListedGroup
from tests.project_files import ROOT


def modules_in(commands: Mapping[str, ListedCommand | ListedGroup]) -> Iterator[str]:
    for listed in commands.values():
        if isinstance(listed, ListedGroup):
            yield from modules_in(listed.commands)
        else:
            yield listed.function.partition(".")[0]


def test_each_file_in_the_folder_of_commands_has_a_command() -> None:
    files = (ROOT / "kvp2p/cli/commands").glob("*.py")
    assert {file.stem for file in files} == set(modules_in(COMMANDS))
