"""What accounts use of their quotas, in words.

Decides: which accounts `kvp2p status` names, and when one needs attention.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from kvp2p.client.admin_documents import AccountInfo
from kvp2p.client.status.wording import counted, shown_size

NEARLY_FULL: Final = 0.9  # the share of a quota from which an account needs attention
NAMED_MAX: Final = 5  # accounts that `status` names


def used_of_quota(account: AccountInfo, field: str) -> str:
    """Return one field of an account, such as "12 of 500", or "12" without a limit."""
    numbers = (account.usage.get(field, 0), account.quota.get(field))
    show = shown_size if field == "bytes" else str
    return " of ".join(show(number) for number in numbers if number is not None)


def describe_quotas(accounts: Sequence[AccountInfo]) -> Iterator[tuple[str, bool]]:
    """Yield a sentence for each of the fullest accounts, and whether it needs attention.

    An account without a quota of bytes or keys is named only if it needs attention.
    """
    named = [account for account in accounts if _fields_to_show(account)]
    named.sort(key=lambda account: -max(_shares(account).values()))
    for account in named[:NAMED_MAX]:
        parts = [
            used_of_quota(account, field) + ("" if field == "bytes" else f" {field}")
            for field in _fields_to_show(account)
        ]
        text = f"The account {account.name} uses {', '.join(parts)}."
        is_nearly_full = max(_shares(account).values()) >= NEARLY_FULL
        advice = f" To raise its quota, see `kvp2p account quota {account.id} --help`."
        yield text + advice * is_nearly_full, is_nearly_full
    if len(named) > NAMED_MAX:
        more = counted(len(named) - NAMED_MAX, "further account")
        yield f"`kvp2p account list` shows the quotas of {more}.", False


def _shares(account: AccountInfo) -> dict[str, float]:
    """Return the used share of each limit. A limit of 0 causes no warning."""
    return {
        field: account.usage.get(field, 0) / limit if limit else 0.0
        for field, limit in account.quota.items()
        if limit is not None
    }


def _fields_to_show(account: AccountInfo) -> list[str]:
    shares = _shares(account)
    return [name for name in shares if name in {"bytes", "keys"} or shares[name] >= NEARLY_FULL]
