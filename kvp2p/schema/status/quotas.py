"""What accounts and namespaces use of their quotas, in words.

Decides: which of them `kvp2p status` names, and when one needs attention.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from kvp2p.schema.admin_documents import AccountInfo, NamespaceQuota
from kvp2p.schema.status.wording import counted, format_size

NEARLY_FULL: Final = 0.9  # the share of a quota from which an account needs attention
NAMED_MAX: Final = 5  # accounts that `status` names

_Owner = AccountInfo | NamespaceQuota


def used_of_quota(owner: _Owner, field: str) -> str:
    """Return one field of a quota, such as "12 of 500", or "12" without a limit."""
    numbers = (owner.usage.get(field, 0), owner.quota.get(field))
    show = format_size if field == "bytes" else str
    return " of ".join(show(number) for number in numbers if number is not None)


def describe_quotas(accounts: Sequence[AccountInfo]) -> Iterator[tuple[str, bool]]:
    """Yield a sentence for each of the fullest accounts, and whether it needs attention.

    An account without a quota of bytes or keys is named only if it needs attention.
    """
    named = [account for account in accounts if _fields_to_show(account)]
    named.sort(key=fullness, reverse=True)
    for account in named[:NAMED_MAX]:
        text = f"The account {account.name} uses {_used(account)}."
        is_nearly_full = fullness(account) >= NEARLY_FULL
        advice = f" To raise its quota, see `kvp2p account quota {account.id} --help`."
        yield text + advice * is_nearly_full, is_nearly_full
    if len(named) > NAMED_MAX:
        more = counted(len(named) - NAMED_MAX, "further account")
        yield f"`kvp2p account list` shows the quotas of {more}.", False


def describe_full_namespaces(namespaces: Sequence[NamespaceQuota]) -> Iterator[str]:
    """Yield a sentence for each of the namespaces that need attention. The fullest come first."""
    full = [namespace for namespace in namespaces if fullness(namespace) >= NEARLY_FULL]
    for namespace in full[:NAMED_MAX]:
        advice = f"To raise its quota, see `kvp2p namespace quota {namespace.id} --help`."
        yield f"The namespace {namespace.title} uses {_used(namespace)}. {advice}"
    if len(full) > NAMED_MAX:
        yield "`kvp2p status --json` lists further namespaces that are nearly full."


def fullness(owner: _Owner) -> float:
    """Return the greatest used share of a quota."""
    return max(_shares(owner).values(), default=0.0)


def _used(owner: _Owner) -> str:
    return ", ".join(
        used_of_quota(owner, field) + ("" if field == "bytes" else f" {field}")
        for field in _fields_to_show(owner)
    )


def _shares(owner: _Owner) -> dict[str, float]:
    """Return the used share of each limit. A limit of 0 causes no warning."""
    return {
        field: owner.usage.get(field, 0) / limit if limit else 0.0
        for field, limit in owner.quota.items()
        if limit is not None
    }


def _fields_to_show(owner: _Owner) -> list[str]:
    shares = _shares(owner)
    return [name for name in shares if name in {"bytes", "keys"} or shares[name] >= NEARLY_FULL]
