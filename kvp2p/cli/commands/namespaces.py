"""`kvp2p namespace`, and `kvp2p account` for the accounts that own namespaces.

`create` prints only the id to stdout, so that scripts can pass it to other commands.
"""

from __future__ import annotations

import re
import sys
from typing import Annotated, Final

import typer

from kvp2p.cli.failures import refused, usage
from kvp2p.cli.output import confirm, print_table, say
from kvp2p.cli.session import Session, Yes, print_json, report, with_session
from kvp2p.client.admin_documents import AccountInfo, AccountList
from kvp2p.client.status.quotas import used_of_quota

_QUOTAS: Final = ("bytes", "keys", "tokens", "namespaces")
_AMOUNT: Final = re.compile(r"([0-9]{1,16}) ?(?:([KMGT])(i?)B)?", re.IGNORECASE | re.ASCII)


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
    """List all accounts, and what they use of their quotas.

    Example:
      kvp2p account list
    """
    document = session.ask(AccountList, "GET", "/accounts")
    if session.as_json:
        print_json(document)
    else:
        _print_accounts(document.accounts)


def _print_accounts(accounts: list[AccountInfo]) -> None:
    rows = [(one.id, one.name, *(used_of_quota(one, name) for name in _QUOTAS)) for one in accounts]
    print_table(("ID", "NAME", *map(str.upper, _QUOTAS)), rows, folds="NAME")


@with_session
def change_quota(
    session: Session,
    account: Annotated[str, typer.Argument(help="Name or id of the account.")],
    size: Annotated[
        str | None, typer.Option("--bytes", metavar="SIZE", help="Such as 5000, 20MB or 10GiB.")
    ] = None,
    keys: Annotated[str | None, typer.Option(metavar="N", help="In all its namespaces.")] = None,
    tokens: Annotated[str | None, typer.Option(metavar="N", help="Also expired ones.")] = None,
    namespaces: Annotated[str | None, typer.Option(metavar="N", help="Up to 1000.")] = None,
) -> None:
    """Show or change how much an account may have. Only an admin of the cluster can do this.

    A write that would exceed a quota is refused. Keys can always be deleted. A key counts as its
    name, value and metadata, plus 48 bytes. An expired key counts until it is purged, by
    default for an hour. A lower quota removes nothing.

    The word `default` restores a default: no limit of bytes and keys, 500 tokens, and 1000
    namespaces.

    Examples:
      kvp2p account quota shop --bytes 10GiB --keys 1000000
      kvp2p account quota shop --keys default
    """
    given = zip(_QUOTAS, (size, keys, tokens, namespaces), strict=True)
    changes = {name: _parse_amount(name, text) for name, text in given if text is not None}
    accounts = session.ask(AccountList, "GET", "/accounts").accounts
    found = [one for one in accounts if one.id == account]
    found = found or [one for one in accounts if one.name == account]
    if not found:
        raise refused("account_not_found", f"no account has the name or id {account!r}")
    if len(found) > 1:
        usage(f"{len(found)} accounts have this name; use an id from `kvp2p account list`")
    info = found[0]
    if changes:
        info = session.ask(AccountInfo, "PUT", f"/accounts/{info.id}/quota", changes)
    if session.as_json:
        print_json(info)
    else:
        _print_accounts([info])


def _parse_amount(name: str, text: str) -> int | None:
    if text == "default":
        return None
    match = _AMOUNT.fullmatch(text)
    if match is None or (match[2] and name != "bytes"):
        expected = "a size such as 10GiB" if name == "bytes" else "a whole number"
        usage(f"invalid --{name} {text!r}: it must be {expected}, or the word default")
    power = "KMGT".index(match[2].upper()) + 1 if match[2] else 0
    factor: int = (1024 if match[3] else 1000) ** power
    return int(match[1]) * factor
