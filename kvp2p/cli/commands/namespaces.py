"""`kvp2p namespace`, and `kvp2p account` for the accounts that own namespaces.

`create` prints only the id to stdout, so that scripts can pass it to other commands.
"""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from kvp2p.cli.output import confirm, print_table, say
from kvp2p.cli.session import Session, Yes, print_json, report, with_session
from kvp2p.client.admin_documents import AccountInfo, AccountList


@with_session
def create(
    session: Session,
    title: Annotated[str, typer.Argument(help="Title; unique in the account.")],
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
    namespace: Annotated[str, typer.Argument(help="Title or id.")],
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


@with_session
def create_account(
    session: Session,
    name: Annotated[str, typer.Argument(help="Name of the account.")],
) -> None:
    """Create an account and print its id.

    An account has its own namespaces and tokens. Tokens of other accounts cannot see them.
    Example, with a first token for the account:
      kvp2p account create shop
      kvp2p token create ops -p admin --account ID
    """
    created = session.ask(AccountInfo, "POST", "/accounts", {"name": name})
    if session.as_json:
        print_json(created)
        return
    sys.stdout.write(created.id + "\n")
    say("The account has no token yet. Create one: kvp2p token create NAME -p admin --account ID")


@with_session
def list_accounts(session: Session) -> None:
    """List all accounts.

    Example:
      kvp2p account list
    """
    document = session.ask(AccountList, "GET", "/accounts")
    if session.as_json:
        print_json(document)
    else:
        print_table(("ID", "NAME"), [(one.id, one.name) for one in document.accounts], folds="NAME")
