"""`kvp2p namespace create`, `list` and `delete`."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Annotated

import typer

from kvp2p.cli.output import add_command, confirm, print_table, say
from kvp2p.cli.session import Session, Yes, failed, print_json, report, with_session

if TYPE_CHECKING:
    from kvp2p.client.pipelined import Client, Namespace, Refused, Unknown, WriteOutcome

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

    async def write(client: Client) -> Namespace | Refused | Unknown:
        return await client.create_namespace(title)

    from kvp2p.client.pipelined import Namespace

    outcome = session.run(write, writes=True)
    if not isinstance(outcome, Namespace):
        raise failed(outcome)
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

    async def read(client: Client) -> tuple[Namespace, ...]:
        return await client.list_namespaces()

    found = session.run(read)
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

    async def write(client: Client) -> WriteOutcome:
        return await client.delete_namespace(namespace)

    from kvp2p.client.pipelined import Acked

    outcome = session.run(write, writes=True)
    if not isinstance(outcome, Acked):
        raise failed(outcome)
    report(session, {"version": outcome.version}, "Deleted.")


add_command(app, "create", create)
add_command(app, "list", list_namespaces, only_reads=True)
add_command(app, "delete", delete)
