"""The options with which `import` and `rollout` choose among the files of a directory."""

from typing import Annotated

from kvp2p.cli.parameters import Option

Exclude = Annotated[
    list[str] | None,
    Option(
        metavar="PATTERN",
        help="Leave these files and their keys alone. As in .gitignore. Repeatable.",
    ),
]
Include = Annotated[
    list[str] | None,
    Option(metavar="PATTERN", help="Publish these files although git ignores them. Repeatable."),
]
