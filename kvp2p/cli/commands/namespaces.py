"""`kvp2p namespace`, and `kvp2p account` for the accounts that own namespaces.

`create` prints only the id to stdout, so that scripts can pass it to other commands.
"""

import re
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Annotated, Final, Literal

from msgspec import structs

from kvp2p.cli.admin.object_stores import require_bucket, wait_for_move
from kvp2p.cli.admin.withdrawn_rights import rights_by_name
from kvp2p.cli.parameters import Argument, Option
from kvp2p.cli.session import Yes, with_session
from kvp2p.core.data.edges import matches_title
from kvp2p.core.ids import LOOKS_LIKE_ID
from kvp2p.core.limits import (
    BUCKET_THRESHOLD_BYTES_MAX,
    BUCKET_THRESHOLD_BYTES_MIN,
    KEEP_DELETED_S_MAX,
)
from kvp2p.schema.admin_documents import (
    AccountInfo,
    AccountList,
    DeletedNamespace,
    DeletedNamespaceList,
    NamespaceFlags,
    NamespaceQuota,
    NamespaceStorage,
    SettingsInfo,
)
from kvp2p.schema.admin_requests import (
    AccountRequest,
    FlagsRequest,
    NamespaceQuotaRequest,
    QuotaRequest,
    RenameRequest,
    SettingsRequest,
    StorageRequest,
    TitleRequest,
)
from kvp2p.schema.documents import Namespace, SiteAccess
from kvp2p.schema.status.bucket import format_storage
from kvp2p.schema.status.edges import some_of
from kvp2p.schema.status.quotas import used_of_quota
from kvp2p.schema.status.wording import counted, format_duration, format_size, format_time
from kvp2p.tools.failures import REFUSED, UNKNOWN, Failure, refused, usage
from kvp2p.tools.output import confirm, print_json, print_table, say
from kvp2p.tools.session import Session, report
from kvp2p.tools.times import parse_duration_s

_QUOTAS: Final = ("bytes", "keys", "tokens", "namespaces")
_AMOUNT: Final = re.compile(r"([0-9]{1,16}) ?(?:([KMGT])(i?)B)?", re.IGNORECASE | re.ASCII)

_Size = Annotated[
    str | None, Option("--bytes", metavar="SIZE", help="Such as 5000, 20MB or 10GiB.")
]
_Storage = Literal["local", "bucket"]
_Threshold = Annotated[
    str | None,
    Option(
        metavar="SIZE",
        help="Longer values go to the bucket: 1KiB to 32KiB. [default: 16KiB, or unchanged]",
    ),
]


@with_session
def create(
    session: Session,
    title: Annotated[str, Argument(help="Title; unique in the account.")],
    storage: Annotated[
        _Storage | None, Option(help="Where its large values are. [default: local]")
    ] = None,
    threshold: _Threshold = None,
    flags: Annotated[bool, Option("--flags", help="Its keys are feature flags.")] = False,
) -> None:
    """Create a namespace and print its id. If the title exists, print the id of that namespace.

    With --storage bucket, large values go to the object store of `kvp2p bucket set`, and nodes
    only cache them. This needs an admin of the cluster. If the namespace exists with another
    storage, the command fails.

    Examples:
      kvp2p namespace create settings
      kvp2p namespace create assets --storage bucket
      kvp2p namespace create features --flags
    """
    threshold_bytes = _parse_threshold(storage, threshold)
    if storage == "bucket" and flags:
        usage("flags cannot be in the bucket; leave out --storage or --flags")
    if storage == "bucket":
        require_bucket(session)  # it also checks the token
    with session.client() as client:
        outcome = client.create_namespace(title)
    if storage is not None and not outcome.created:
        _require_storage(session, outcome, storage, threshold_bytes)
    elif storage == "bucket":
        _put_in_bucket(session, outcome, threshold_bytes)
    if flags:
        _change_flags(session, outcome.id, has_flags=True)
    if session.as_json:
        print_json({"id": outcome.id, "title": outcome.title, "created": outcome.created})
        return
    sys.stdout.write(outcome.id + "\n")
    if not outcome.created:
        say("The namespace existed already.")


def _require_storage(
    session: Session, namespace: Namespace, storage: _Storage, threshold_bytes: int | None
) -> None:
    with session.client() as client:
        known = client.namespaces(linearizable=True)
    present = _choose(namespace.id, known, "namespace").bucket_threshold
    if bool(present) != (storage == "bucket") or threshold_bytes not in (None, present):
        message = f"{namespace.title!r} exists, and its storage is {format_storage(present)}"
        advice = "Nothing was changed. To move its values: kvp2p namespace set-storage --help"
        raise Failure(REFUSED, "title_taken", message, advice)


def _put_in_bucket(session: Session, new: Namespace, threshold_bytes: int | None) -> None:
    """Set the storage of a new namespace. Delete the namespace if that is refused."""
    try:
        _change_storage(session, new.id, "bucket", threshold_bytes)
    except Failure as failure:
        advice = failure.advice
        failure.advice = (
            f"The namespace was created. Run: kvp2p namespace set-storage {new.id} bucket"
        )
        if failure.status != UNKNOWN:
            with suppress(Failure), session.client() as client:
                client.delete_namespace(new.id)
                failure.advice = advice
        raise


@with_session
def set_storage(
    session: Session,
    namespace: Annotated[str, Argument(help="Title, or the id in any account.")],
    storage: Annotated[_Storage, Argument(help="Where its large values will be.")],
    threshold: _Threshold = None,
    no_wait: Annotated[
        bool, Option("--no-wait", help="Do not wait for the end of the move.")
    ] = False,
) -> None:
    """Move the large values of a namespace to the bucket, or back to the disks of all members.

    Only an admin of the cluster can do this. Reads and writes go on, and new values go to the new
    place at once. Each moved key gets a new version, so watchers see it, and a conditional write
    that names its old version fails. For `local`, each member needs room for all values.

    The cluster does the move. It continues after Ctrl-C, and `kvp2p bucket status` shows it. The
    exit code is 1 if the storage is set, but the move is stuck or the wait was interrupted.

    Examples:
      kvp2p namespace set-storage media bucket
      kvp2p namespace set-storage media bucket --threshold 4KiB --no-wait
      kvp2p namespace set-storage media local
    """
    threshold_bytes = _parse_threshold(storage, threshold)
    if not LOOKS_LIKE_ID.fullmatch(namespace):
        with session.client() as client:
            namespace = _choose(namespace, client.namespaces(linearizable=True), "namespace").id
    found = _change_storage(session, namespace, storage, threshold_bytes)
    text = f"The storage of {found.title!r} is {format_storage(found.threshold_bytes)}."
    if found.is_moving:
        if not session.as_json:
            say(f"{text} Each key whose value moves gets a new version.")
        text = "The values are moving. `kvp2p bucket status` shows the progress."
        if not no_wait:
            wait_for_move(session, found.id)
            found = structs.replace(found, is_moving=False)
            text = "All values have moved."
    report(session, found, text)


def _change_storage(
    session: Session, namespace_id: str, storage: _Storage, threshold_bytes: int | None
) -> NamespaceStorage:
    asked = StorageRequest(storage, threshold_bytes)
    return session.ask(NamespaceStorage, "PUT", f"/namespaces/{namespace_id}/storage", asked)


@with_session
def set_flags(
    session: Session,
    namespace: Annotated[str, Argument(help="Title or id.")],
    state: Annotated[Literal["on", "off"], Argument(help="Whether its keys are flags.")],
    yes: Yes = False,
) -> None:
    """Make a namespace one of feature flags, or an ordinary one again.

    A namespace of flags accepts only valid flags, and OpenFeature's providers can evaluate them at
    /flags/NAMESPACE. Its present values must be valid flags.

    Examples:
      kvp2p namespace set-flags features on
    """
    with session.client() as client:
        found = _choose(namespace, client.namespaces(linearizable=True), "namespace")
    if found.has_flags and state == "off" and not yes:
        question = f"Switch off all flags of {found.title!r}? Programs then use their defaults."
        confirm(question, "nothing was changed")
    now = _change_flags(session, found.id, has_flags=state == "on")
    report(session, now, f"Flags are {state} for {found.title!r}.")


@with_session
def namespace_quota(
    session: Session,
    namespace: Annotated[str, Argument(help="Title or id.")],
    size: _Size = None,
    keys: Annotated[str | None, Option(metavar="N", help="The number of its keys.")] = None,
) -> None:
    """Show or change how much a namespace may have. The quota of its account holds too.

    Give a quota to each namespace that shops write, so that none of them can use up the account.
    A key counts as `kvp2p account quota` says. The word `default` removes a limit.

    Examples:
      kvp2p namespace quota shop-paris --bytes 100MB
      kvp2p namespace quota shop-paris
    """
    given = {"bytes": size, "keys": keys}
    changes = {name: _parse_amount(name, text) for name, text in given.items() if text is not None}
    path = f"/namespaces/{session.namespace_id(namespace)}/quota"
    request = NamespaceQuotaRequest(**changes) if changes else None
    info = session.ask(NamespaceQuota, "PUT" if changes else "GET", path, request)
    if changes:
        _warn_of_unlimited_bytes(info.quota)
    if session.as_json:
        print_json(info)
        return
    row = (info.id, info.title, *(used_of_quota(info, name) for name in given))
    print_table(("ID", "TITLE", "BYTES", "KEYS"), [row], folds="TITLE")


def _change_flags(session: Session, namespace_id: str, *, has_flags: bool) -> NamespaceFlags:
    path = f"/namespaces/{namespace_id}/flags"
    return session.ask(NamespaceFlags, "PUT", path, FlagsRequest(has_flags))


def _parse_threshold(storage: _Storage | None, text: str | None) -> int | None:
    if text is None:
        return None
    if storage != "bucket":
        usage("--threshold is only for the storage bucket")
    size = _amount(match) if (match := _AMOUNT.fullmatch(text)) else 0
    least, most = BUCKET_THRESHOLD_BYTES_MIN, BUCKET_THRESHOLD_BYTES_MAX
    if not least <= size <= most:
        usage(
            f"invalid --threshold {text!r}: it must be {format_size(least)} to {format_size(most)}"
        )
    return size


@with_session
def list_namespaces(
    session: Session,
    deleted: Annotated[
        bool, Option("--deleted", help="List those that can be undeleted instead.")
    ] = False,
) -> None:
    """List the namespaces that the token may see, with their storage and history.

    HISTORY SINCE is the earliest time that `kvp2p undo` can reach at the member that has answered.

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
        fields = ("id", "title", "bucket_threshold", "has_flags", "history_since_ms")
        print_json(
            {
                "namespaces": [
                    {name: getattr(namespace, name) for name in fields} for namespace in found
                ]
            }
        )
    else:
        rows = [
            (
                namespace.id,
                namespace.title,
                format_storage(namespace.bucket_threshold) + ", flags" * namespace.has_flags,
                _format_history(namespace.history_since_ms),
            )
            for namespace in found
        ]
        print_table(("ID", "TITLE", "STORAGE", "HISTORY SINCE"), rows, folds="TITLE")


def _format_history(since_ms: int | None) -> str:
    if since_ms is None:
        return "-"  # an edge has answered
    return (
        format_time(-(-since_ms // 1_000) * 1_000).replace(".000", "") if since_ms else "creation"
    )


def _list_deleted(session: Session) -> None:
    found = _deleted(session)
    if session.as_json:
        print_json({"namespaces": found})
        return
    rows = [
        (
            namespace.id,
            namespace.title,
            str(namespace.keys),
            format_size(namespace.bytes),
            _minute(namespace.kept_until),
        )
        for namespace in found
    ]
    print_table(("ID", "TITLE", "KEYS", "SIZE", "KEPT UNTIL"), rows, folds="TITLE")


@with_session
def rename(
    session: Session,
    namespace: Annotated[str, Argument(help="Title or id.")],
    title: Annotated[str, Argument(help="The new title; unique in the account.")],
    yes: Yes = False,
) -> None:
    """Give a namespace another title. Its id, its keys and its tokens stay.

    The old title stops working at once. Programs that name the id notice nothing.

    The rights of sites follow the title. So edges may drop the namespace or begin to hold it, and
    writes that they have queued for it may be rejected.

    Example:
      kvp2p namespace rename settings shop-settings
    """
    with session.client() as client:
        found = _choose(namespace, client.namespaces(linearizable=True), "namespace")
    if sites := _sites_of(session, found.id):
        names = some_of([site.name for site in sites], len(sites))
        say(
            f"Warning: edges of {names} hold or write this namespace. They lose it unless the "
            "rights of their site match the new title. Their queued writes may be rejected."
        )
    if gaining := sorted(_sites_holding(session, title) - {site.name for site in sites}):
        say(f"With the new title, the edges of {some_of(gaining, len(gaining))} get all its keys.")
    if not yes:
        question = f"Rename {found.title!r} to {title!r}? Programs that use the old title fail."
        confirm(question, "nothing was renamed")
    document = session.api("PUT", f"/namespaces/{found.id}/title", RenameRequest(title))
    report(session, document, f"Renamed {found.title!r} to {title!r}.")


@with_session
def delete(
    session: Session,
    namespace: Annotated[str, Argument(help="Title or id.")],
    forever: Annotated[
        bool,
        Option("--forever", help="Free its space at once. It may be a deleted namespace."),
    ] = False,
    yes: Yes = False,
) -> None:
    """Delete a namespace with all its keys.

    Its title is free at once. `kvp2p namespace undelete` can bring it back, by default for seven
    days, and for that time it takes space on the disks. With --forever, this cannot be undone.

    A queued write to a deleted namespace waits for the undelete, and holds up all later writes
    of its edge. --forever ends the wait: such writes are then rejected.

    Examples:
      kvp2p namespace delete settings --yes
      kvp2p namespace delete settings --forever
    """
    if forever:
        _delete_forever(session, namespace, is_confirmed=yes)
        return
    if sites := _queuing_sites(session, namespace):
        say(
            f"Warning: edges of {sites} may queue writes there. Such a write then waits, and holds "
            "up all later writes of its edge, until you undelete the namespace or delete it with "
            "--forever."
        )
    if not yes:
        say("If deleted namespaces exceed the quota of their account, the oldest go forever.")
        confirm(f"Delete {namespace!r} with all its keys?", "nothing was deleted")
    with session.client() as client:
        version = client.delete_namespace(namespace)
    kept = None
    with suppress(Failure):  # the delete has worked, even if this client may not administer
        kept = next(
            (namespace for namespace in _deleted(session) if namespace.version == version), None
        )
    text = "Deleted."
    if kept is not None:
        until = _minute(kept.kept_until)
        text += f" To undo this until {until}: kvp2p namespace undelete {kept.id}"
    report(session, {"version": version}, text)


def _queuing_sites(session: Session, namespace: str) -> str:
    """Return the sites that may queue writes to a namespace, or "" if this token cannot know."""
    names = [site.name for site in _sites_of(session, namespace) if site.may_queue]
    return some_of(names, len(names)) if names else ""


def _sites_of(session: Session, namespace: str) -> list[SiteAccess]:
    """Return the sites that hold or write a namespace, or none if this token cannot know."""
    with suppress(Failure), session.client() as client:
        return client.namespace_sites(namespace)
    return []


def _sites_holding(session: Session, title: str) -> set[str]:
    """Return the sites that would hold a namespace with a title, if this token can know."""
    with suppress(Failure), session.client() as client:
        return {
            name
            for name, rights in rights_by_name(client.sites()).items()
            if any(matches_title(pattern, title) for pattern in rights.held)
            and not any(matches_title(pattern, title) for pattern in rights.write_only)
        }
    return set()


def _delete_forever(session: Session, name: str, *, is_confirmed: bool) -> None:
    with session.client() as client:
        known: list[Namespace | DeletedNamespace] = [*client.namespaces(linearizable=True)]
    known += _deleted(session, linearizable=True)
    found = _choose(name, known, "namespace")
    if sites := _queuing_sites(session, found.id):
        say(f"Warning: edges of {sites} may queue writes there. These will be rejected.")
    elif isinstance(found, DeletedNamespace):
        say("If queued writes wait for its undelete, they will be rejected.")
    if not is_confirmed:
        question = f"Delete {found.title!r} ({_state(found)}) forever? This cannot be undone."
        confirm(question, "nothing was deleted")
    report(session, session.api("DELETE", f"/namespaces/{found.id}"), "Deleted forever.")


@with_session
def undelete(
    session: Session,
    namespace: Annotated[str, Argument(help="Title or id of a deleted namespace.")],
    title: Annotated[
        str | None, Option(metavar="TEXT", help="Another title, if the old one is taken.")
    ] = None,
) -> None:
    """Bring a deleted namespace back, with its id and its keys. Its tokens work again.

    `kvp2p namespace list --deleted` shows the namespaces that can be undeleted.

    Examples:
      kvp2p namespace undelete settings
      kvp2p namespace undelete settings --title old-settings
    """
    found = _choose(namespace, _deleted(session, linearizable=True), "deleted namespace")
    asked = TitleRequest() if title is None else TitleRequest(title)
    try:
        document = session.api("POST", f"/namespaces/{found.id}/undelete", asked)
    except Failure as failure:
        if failure.code == "title_taken":
            failure.advice = f"Choose another one: kvp2p namespace undelete {found.id} --title NEW"
        raise
    report(session, document, f"{document['title']!r} is back, with {counted(found.keys, 'key')}.")


@with_session
def keep_deleted(
    session: Session,
    duration: Annotated[
        str | None, Argument(metavar="DURATION", help="Such as 12h or '7 days'; 0 to a year.")
    ] = None,
    yes: Yes = False,
) -> None:
    """Show or choose for how long a deleted namespace can be undeleted. Default: seven days.

    This is a setting of the cluster. It applies to later deletes. With 0, they are final. The
    command asks before it shortens the time.

    Examples:
      kvp2p namespace keep-deleted
      kvp2p namespace keep-deleted '30 days'
    """
    keep_s = None if duration is None else parse_duration_s(duration)
    if keep_s is not None and keep_s > KEEP_DELETED_S_MAX:
        usage(
            f"{duration!r} is too long; the limit is {format_duration(1_000 * KEEP_DELETED_S_MAX)}"
        )
    if keep_s is not None and not yes:
        before_s = session.ask(SettingsInfo, "GET", "/settings").keep_deleted_s
        if keep_s < before_s:
            question = f"Keep deleted namespaces for less than {format_duration(1_000 * before_s)}?"
            confirm(question, "nothing was changed")
    change = None if keep_s is None else SettingsRequest(keep_deleted_s=keep_s)
    settings = session.ask(SettingsInfo, "PUT" if change else "GET", "/settings", change)
    if session.as_json:
        print_json(settings)
    else:
        seconds = settings.keep_deleted_s
        sys.stdout.write(f"{format_duration(1_000 * seconds) if seconds else 0}\n")


def _deleted(session: Session, *, linearizable: bool = False) -> list[DeletedNamespace]:
    path = "/deleted-namespaces"
    return session.ask(DeletedNamespaceList, "GET", path, linearizable=linearizable).namespaces


def _choose[Named: Namespace | DeletedNamespace](
    name: str, namespaces: Sequence[Named], kind: str
) -> Named:
    """Return the only namespace with this id or title. Deleted ones may share a title."""
    found = [
        namespace
        for namespace in namespaces
        if name.lower() == namespace.id or name == namespace.title
    ]
    if not found:
        raise refused("namespace_not_found", f"there is no {kind} with the id or title {name!r}")
    if len(found) > 1:
        choices = "".join(f"\n  {namespace.id}  {_state(namespace)}" for namespace in found)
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
    name: Annotated[str, Argument(help="Name of the account.")],
) -> None:
    """Create an account and print its id.

    An account has its own namespaces and tokens. Tokens of other accounts cannot see them.
    Example, with a first token for the account:
      kvp2p account create shop
      kvp2p token create ops -p admin --account ID --requests-per-second 500
    """
    created = session.ask(AccountInfo, "POST", "/accounts", AccountRequest(name))
    if session.as_json:
        print_json(created)
        return
    sys.stdout.write(created.id + "\n")
    say("The account has no token yet. Create one, with a rate that suits it:")
    say(f"kvp2p token create NAME -p admin --account {created.id} --requests-per-second 500")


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
    rows = [
        (account.id, account.name, *(used_of_quota(account, name) for name in _QUOTAS))
        for account in accounts
    ]
    print_table(("ID", "NAME", *map(str.upper, _QUOTAS)), rows, folds="NAME")


@with_session
def change_quota(
    session: Session,
    account: Annotated[str, Argument(help="Name or id of the account.")],
    size: _Size = None,
    keys: Annotated[str | None, Option(metavar="N", help="In all its namespaces.")] = None,
    tokens: Annotated[str | None, Option(metavar="N", help="Also expired ones.")] = None,
    namespaces: Annotated[str | None, Option(metavar="N", help="Up to 20000.")] = None,
) -> None:
    """Show or change how much an account may have. Only an admin of the cluster can do this.

    A write that would exceed a quota is refused. Keys can always be deleted. A key counts as its
    name, value and metadata, plus 48 bytes. An expired key counts until it is purged, by
    default for an hour. A lower quota removes nothing.

    The word `default` restores a default: no limit of bytes and keys, 500 tokens, and 1000
    namespaces. The quota of namespaces can be raised to 20000.

    Examples:
      kvp2p account quota shop --bytes 10GiB --keys 1000000
      kvp2p account quota shop --keys default
    """
    given = zip(_QUOTAS, (size, keys, tokens, namespaces), strict=True)
    changes = {name: _parse_amount(name, text) for name, text in given if text is not None}
    accounts = session.ask(AccountList, "GET", "/accounts").accounts
    found = [candidate for candidate in accounts if candidate.id == account]
    found = found or [candidate for candidate in accounts if candidate.name == account]
    if not found:
        raise refused("account_not_found", f"no account has the name or id {account!r}")
    if len(found) > 1:
        usage(f"{len(found)} accounts have this name; use an id from `kvp2p account list`")
    info = found[0]
    if changes:
        info = session.ask(
            AccountInfo, "PUT", f"/accounts/{info.id}/quota", QuotaRequest(**changes)
        )
        _warn_of_unlimited_bytes(info.quota)
    if session.as_json:
        print_json(info)
    else:
        _print_accounts([info])


def _warn_of_unlimited_bytes(quota: dict[str, int | None]) -> None:
    if quota.get("keys") is not None and quota.get("bytes") is None:
        say(
            "Warning: a quota of keys limits neither the size of values nor deleted keys, so the "
            "disks can still become full. Also set --bytes."
        )


def _parse_amount(name: str, text: str) -> int | None:
    if text == "default":
        return None
    match = _AMOUNT.fullmatch(text)
    if match is None or (match[2] and name != "bytes"):
        expected = "a size such as 10GiB" if name == "bytes" else "a whole number"
        usage(f"invalid --{name} {text!r}: it must be {expected}, or the word default")
    return _amount(match)


def _amount(match: re.Match[str]) -> int:
    power = "KMGT".index(match[2].upper()) + 1 if match[2] else 0
    factor: int = (1024 if match[3] else 1000) ** power
    return int(match[1]) * factor
