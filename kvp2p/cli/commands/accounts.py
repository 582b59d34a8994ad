"""`kvp2p account create` and `list`.

`create` prints only the id to stdout, so that scripts can pass it to `token create --account`.
"""

from __future__ import annotations

import sys
from typing import Annotated

import typer

from kvp2p.cli.output import add_command, print_table, say
from kvp2p.cli.session import Session, print_json, with_api_session
from kvp2p.client.admin_documents import AccountInfo, AccountList

app = typer.Typer(no_args_is_help=True, help="Create and list accounts.", rich_markup_mode=None)


@with_api_session
def create(
    session: Session,
    name: Annotated[str, typer.Argument(help="Name of the account.", show_default=False)],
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


@with_api_session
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


add_command(app, "create", create)
add_command(app, "list", list_accounts, only_reads=True)
