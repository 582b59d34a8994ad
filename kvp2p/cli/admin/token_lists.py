"""Reads the pages of the list of tokens, and shows tokens to people."""

import time
from collections.abc import Mapping
from typing import Final

from kvp2p.schema.admin_documents import TokenInfo, TokenList
from kvp2p.tools.failures import Failure
from kvp2p.tools.output import print_table, say, terminal_columns
from kvp2p.tools.session import Session

WIDE_COLUMNS: Final = 100  # a terminal of this width also shows the column PARENT


def ask_for_tokens(session: Session, query: str, *, linearizable: bool = False) -> TokenList:
    """Return all pages for a query as one list. It may have more tokens than the query selects."""

    def ask(path: str) -> TokenList:
        return session.ask(TokenList, "GET", path, linearizable=linearizable)

    try:
        document = ask(f"/tokens?{query}")
    except Failure as failure:
        if failure.code != "bad_query":
            raise
        query, document = "", ask("/tokens")  # during an upgrade: release 0.3.0 has no queries
    while document.cursor is not None:
        page = ask(f"/tokens?{query}&cursor={document.cursor}")
        document.tokens += page.tokens
        document.titles |= page.titles
        document.cursor = page.cursor
    return document


def print_tokens(document: TokenList, *, shows_use: bool) -> None:
    """Print a table of tokens. A terminal gets a brief one."""
    width, titles = terminal_columns(), document.titles
    is_brief = width is not None
    is_wide = width is None or width >= WIDE_COLUMNS
    has_limits = not is_brief or any(
        format_limits(token, titles) != "none" for token in document.tokens
    )
    rows = [
        (
            token.id,
            token.name,
            ",".join(token.permissions),
            format_scopes(token, titles, is_brief=is_brief),
            "never" if token.expires_at is None else _date(token.expires_at, is_brief=is_brief),
            *([_parent(token, is_brief=is_brief)] if is_wide else []),
            *([_last_use(token, is_brief=is_brief)] if shows_use else []),
            *([format_limits(token, titles)] if has_limits else []),
        )
        for token in document.tokens
    ]
    parent = ["PARENT"] if is_wide else []
    used = ["USED"] if shows_use else []
    limits = ["LIMITS"] if has_limits else []
    columns = ("ID", "NAME", "PERMISSIONS", "NAMESPACES", "EXPIRES", *parent, *used, *limits)
    print_table(columns, rows, folds="NAME")
    if shows_use:
        say(_what_is_counted(document.counted_since_ms))


def _last_use(token: TokenInfo, *, is_brief: bool) -> str:
    if token.last_used_at is None:
        return "never" if token.is_unused else "unknown"
    if not is_brief:
        return time.strftime("%Y-%m-%d", time.gmtime(token.last_used_at))
    days = int(time.time() - token.last_used_at) // 86_400
    return f"{days}d ago" if days > 0 else "today"


def _what_is_counted(since_ms: int | None) -> str:
    if since_ms is None:
        return "USED is unknown until `kvp2p cluster finalize`. Edges are never counted."
    since = time.strftime("%Y-%m-%d", time.gmtime(since_ms // 1_000))
    return f"USED is the last day at a member, counted since {since}. Edges are not counted."


def format_scopes(token: TokenInfo, titles: Mapping[str, str], *, is_brief: bool) -> str:
    """Return the namespaces of a token, and the permissions that hold in only some of them.

    A namespace without a title in `titles`, such as a deleted one, is shown by its id.
    """

    def format_list(ids: list[str] | None) -> str:
        if ids is None:
            return "all"
        names = sorted(titles.get(each, each[:8] if is_brief else each) for each in ids)
        if is_brief and len(names) > 1:
            return f"{names[0]} +{len(names) - 1}"
        return ",".join(names) or "none"

    narrowed = [f"{name} limited to {format_list(ids)}" for name, ids in token.only_in.items()]
    return "; ".join([format_list(token.namespaces), *narrowed])


def _parent(token: TokenInfo, *, is_brief: bool) -> str:
    return token.ancestors[-1][: 8 if is_brief else None] if token.ancestors else "-"


def format_limits(token: TokenInfo, titles: Mapping[str, str]) -> str:
    """Return the limits, prefixes and address ranges of a token, or "none"."""
    rates = {"requests": token.requests_per_second, "bytes": token.bytes_per_second}
    texts = [f"{rate} {unit}/s" for unit, rate in rates.items() if rate]
    texts += [f"prefix {prefix!r}" for prefix in token.prefixes]
    for namespace, prefixes in token.write_prefixes.items():
        title = titles.get(namespace, namespace[:8])
        texts += [f"writes {prefix!r} in {title}" for prefix in prefixes]
    return ",".join(texts + token.addresses) or "none"


def _date(seconds: int, *, is_brief: bool) -> str:
    is_over = seconds <= time.time()
    if is_brief:
        return time.strftime(
            "over %Y-%m-%d" if is_over else "%Y-%m-%d %H:%MZ", time.gmtime(seconds)
        )
    return time.strftime("%Y-%m-%d %H:%M:%SZ", time.gmtime(seconds)) + (
        " (over)" if is_over else ""
    )
