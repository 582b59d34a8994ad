"""Tokens and trust rules that are in use and expire soon, in words."""

import time
from collections.abc import Iterator, Sequence
from typing import Final

from kvp2p.schema.admin_documents import ExpiringToken

NAMED_MAX: Final = 5  # tokens or rules that `status` names


def describe_expiring(tokens: Sequence[ExpiringToken]) -> Iterator[str]:
    """Yield a sentence for each of the first tokens."""
    for token in tokens[:NAMED_MAX]:
        when = time.strftime("%Y-%m-%d at %H:%M UTC", time.gmtime(token.expires_at))
        if token.is_rule:
            name, advice = f"trust rule {token.name}", "Add it anew with a token that lives longer."
        else:
            name, advice = f"token {token.name!r} ({token.id})", "Replace it, and revoke it."
        use = "is in use" if token.is_seen else "may be in use at an edge"
        yield f"The {name} {use}, and expires on {when}. {advice}"
    if len(tokens) > NAMED_MAX:
        yield "Further tokens expire soon. See `kvp2p token list`."
