"""`kvp2p namespace create`, `list` and `delete`."""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from kvp2p.cli.output import add_command, confirm, print_table, say
from kvp2p.cli.session import Session, Yes, print_json, report, with_session

app = typer.Typer(
    no_args_is_help=True, help="Create, list and delete namespaces.", rich_markup_mode=None
)


@with_session
def create(
    session: Session,
    title: Annotated[str, typer.Argument(help="Title; unique in the account.", show_default=False)],
) -> None:
    """Create a namespace and print its id. If the title exists, print the id of that namespace.

    Example:
      kvp2p namespace create settings
    """
    with session.client() as client:
        outcome = client.create_namespace(title)
    if session.as_json:
        print_json({"id": outcome.id, "title": outcome.title, "created": outcome.created})
        return
    sys.stdout.write(outcome.id + "\n")
    if not outcome.created:
        say("The namespace existed already.")


@with_session
def list_namespaces(session: Session) -> None:
    """List the namespaces that the token may see.

    Example:
      kvp2p namespace list
    """
    with session.client() as client:
        found = client.namespaces()
    if session.as_json:
        print_json({"namespaces": [{"id": one.id, "title": one.title} for one in found]})
    else:
        print_table(("ID", "TITLE"), [(one.id, one.title) for one in found], folds="TITLE")


@with_session
def delete(
    session: Session,
    namespace: Annotated[str, typer.Argument(help="Title or id.", show_default=False)],
    yes: Yes = False,
) -> None:
    """Delete a namespace with all its keys. This cannot be undone.

    Example:
      kvp2p namespace delete settings --yes
    """
    if not yes:
        confirm(f"Delete {namespace!r} with all its keys?", "nothing was deleted")
    with session.client() as client:
        version = client.delete_namespace(namespace)
    report(session, {"version": version}, "Deleted.")


add_command(app, "create", create)
add_command(app, "list", list_namespaces, only_reads=True)
add_command(app, "delete", delete)
