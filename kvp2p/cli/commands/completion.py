"""`kvp2p completion`: the script with which a shell completes commands, options and files."""

import sys
from typing import Annotated, Literal

import click
from click.shell_completion import get_completion_class

from kvp2p.cli.parameters import COMPLETION_VARIABLE, Argument


def completion(
    shell: Annotated[Literal["bash", "zsh", "fish"], Argument(help="bash, zsh or fish.")],
) -> None:
    """Print a script that makes the Tab key work in a shell.

    Add one of these lines to the start-up file of your shell:
      eval "$(kvp2p completion bash)"     in ~/.bashrc; needs bash 4.4
      eval "$(kvp2p completion zsh)"      in ~/.zshrc, after compinit
      kvp2p completion fish | source      in ~/.config/fish/config.fish
    """
    of_shell = get_completion_class(shell)
    assert of_shell is not None
    program = click.get_current_context().find_root().command
    sys.stdout.write(of_shell(program, {}, "kvp2p", COMPLETION_VARIABLE).source() + "\n")
