"""Walks the commands of `kvp2p` without running them."""

from collections.abc import Iterator

import click

from kvp2p.cli.main import program


def all_commands(
    command: click.Command | None = None, words: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    """Yield the program, its groups and its commands, each with the words that name it."""
    command = command or program()
    yield words, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from all_commands(command.get_command(context, name), (*words, name))


def parse(words: list[str]) -> None:
    """Parse the words after `kvp2p`. Raises the error of click for wrong usage."""
    command: click.Command = program()
    while isinstance(command, click.Group) and not words[0].startswith("-"):
        name, *words = words
        below = command.get_command(click.Context(command), name)
        assert below is not None, name
        command = below
    command.make_context("kvp2p", words)
