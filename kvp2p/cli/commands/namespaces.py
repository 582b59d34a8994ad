"""`kvp2p namespace`, and `kvp2p account` for the accounts that own namespaces.

`create` prints only the id to stdout, so that scripts can pass it to other commands.
"""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Annotated, Final, TypeVar

import typer

from kvp2p.cli.failures import REFUSED, Failure, refused, usage
from kvp2p.cli.output import confirm, print_table, say
from kvp2p.cli.session import Session, Yes, print_json, report, with_session
from kvp2p.cli.times import parse_duration_s
from kvp2p.client.admin_documents import (
    AccountInfo,
    AccountList,
    DeletedNamespace,
    DeletedNamespaceList,
    SettingsInfo,
)
from kvp2p.client.documents import Namespace
from kvp2p.client.status.quotas import used_of_quota
from kvp2p.client.status.wording import counted, shown_duration, shown_size
from kvp2p.core.limits import KEEP_DELETED_S_MAX

_Named = TypeVar("_Named", bound=Namespace | DeletedNamespace)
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
def list_namespaces(
    session: Session,
    deleted: Annotated[
        bool, typer.Option("--deleted", help="List those that can be undeleted instead.")
    ] = False,
) -> None:
    """List the namespaces that the token may see.

    Examples:
      kvp2p namespace list
      kvp2p namespace list --deleted
    """
    if deleted:
        _list_deleted(session)
        return
    with session.client() as client:
        found = client.namespaces()
    if session.as_json:
        print_json({"namespaces": [{"id": one.id, "title": one.title} for one in found]})
    else:
        print_table(("ID", "TITLE"), [(one.id, one.title) for one in found], folds="TITLE")


def _list_deleted(session: Session) -> None:
    found = _deleted(session)
    if session.as_json:
        print_json({"namespaces": found})
        return
    rows = [
        (one.id, one.title, str(one.keys), shown_size(one.bytes), _minute(one.kept_until))
        for one in found
    ]
    print_table(("ID", "TITLE", "KEYS", "SIZE", "KEPT UNTIL"), rows, folds="TITLE")


@with_session
def delete(
    session: Session,
    namespace: Annotated[str, typer.Argument(help="Title or id.")],
    forever: Annotated[
        bool,
        typer.Option("--forever", help="Free its space at once. It may be a deleted namespace."),
    ] = False,
    yes: Yes = False,
) -> None:
    """Delete a namespace with all its keys.

    Its title is free at once. `kvp2p namespace undelete` can bring it back, by default for seven
    days, and for that time it takes space on the disks. With --forever, this cannot be undone.

    Examples:
      kvp2p namespace delete settings --yes
      kvp2p namespace delete settings --forever
    """
    if forever:
        _delete_forever(session, namespace, is_confirmed=yes)
        return
    if not yes:
        confirm(f"Delete {namespace!r} with all its keys?", "nothing was deleted")
    with session.client() as client:
        version = client.delete_namespace(namespace)
    kept = None
    with suppress(Failure):  # the delete has worked, even if this client may not administer
        kept = next((one for one in _deleted(session) if one.version == version), None)
    text = "Deleted."
    if kept is not None:
        until = _minute(kept.kept_until)
        text += f" To undo this until {until}: kvp2p namespace undelete {kept.id}"
    report(session, {"version": version}, text)


def _delete_forever(session: Session, name: str, *, is_confirmed: bool) -> None:
    with session.client() as client:
        known: list[Namespace | DeletedNamespace] = [*client.namespaces(linearizable=True)]
    known += _deleted(session)
    found = _choose(name, known, "namespace")
    if not is_confirmed:
        question = f"Delete {found.title!r} ({_state(found)}) forever? This cannot be undone."
        confirm(question, "nothing was deleted")
    report(session, session.api("DELETE", f"/namespaces/{found.id}"), "Deleted forever.")


@with_session
def undelete(
    session: Session,
    namespace: Annotated[str, typer.Argument(help="Title or id of a deleted namespace.")],
    title: Annotated[
        str | None, typer.Option(metavar="TEXT", help="Another title, if the old one is taken.")
    ] = None,
) -> None:
    """Bring a deleted namespace back, with its id and its keys. Its tokens work again.

    `kvp2p namespace list --deleted` shows the namespaces that can be undeleted.

    Examples:
      kvp2p namespace undelete settings
      kvp2p namespace undelete settings --title old-settings
    """
    found = _choose(namespace, _deleted(session), "deleted namespace")
    fields = {} if title is None else {"title": title}
    try:
        document = session.api("POST", f"/namespaces/{found.id}/undelete", fields)
    except Failure as failure:
        if failure.code == "title_taken":
            failure.advice = f"Choose another one: kvp2p namespace undelete {found.id} --title NEW"
        raise
    report(session, document, f"{document['title']!r} is back, with {counted(found.keys, 'key')}.")


@with_session
def keep_deleted(
    session: Session,
    duration: Annotated[
        str | None, typer.Argument(metavar="DURATION", help="Such as 12h or '7 days'; 0 to a year.")
    ] = None,
) -> None:
    """Show or choose for how long a deleted namespace can be undeleted. Default: seven days.

    This is a setting of the cluster. It holds for later deletes. With 0, each delete is forever.

    Examples:
      kvp2p namespace keep-deleted
      kvp2p namespace keep-deleted '30 days'
    """
    change = None if duration is None else {"keep_deleted_s": parse_duration_s(duration)}
    if change and change["keep_deleted_s"] > KEEP_DELETED_S_MAX:
        usage(
            f"{duration!r} is too long; the limit is {shown_duration(1_000 * KEEP_DELETED_S_MAX)}"
        )
    settings = session.ask(SettingsInfo, "PUT" if change else "GET", "/settings", change)
    if session.as_json:
        print_json(settings)
    else:
        seconds = settings.keep_deleted_s
        sys.stdout.write(f"{shown_duration(1_000 * seconds) if seconds else 0}\n")


def _deleted(session: Session) -> list[DeletedNamespace]:
    return session.ask(DeletedNamespaceList, "GET", "/deleted-namespaces").namespaces


def _choose(name: str, namespaces: Sequence[_Named], kind: str) -> _Named:
    """Return the only namespace with this id or title. Deleted ones may share a title."""
    found = [one for one in namespaces if name.lower() == one.id or name == one.title]
    if not found:
        raise refused("namespace_not_found", f"there is no {kind} with the id or title {name!r}")
    if len(found) > 1:
        choices = "".join(f"\n  {one.id}  {_state(one)}" for one in found)
        message = f"{len(found)} {kind}s have the title {name!r}; nothing was changed"
        raise Failure(REFUSED, "ambiguous_title", message, f"Use one of these ids:{choices}")
    return found[0]


def _state(namespace: Namespace | DeletedNamespace) -> str:
    if isinstance(namespace, Namespace):
        return "in use"
    return f"deleted {_minute(namespace.deleted_at)}, {counted(namespace.keys, 'key')}"


def _minute(seconds: int) -> str:
    return time.strftime("%Y-%m-%d %H:%MZ", time.gmtime(seconds))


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
