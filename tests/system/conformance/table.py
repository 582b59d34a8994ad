"""The tables of docs/reference/compatibility.md: behaviour at Cloudflare, and where kvp2p
differs.

`scripts/docs_tables compatibility` prints them.
"""

from collections.abc import Iterator

from tests.documents.document_tables import put_between, table_head, table_row
from tests.system.conformance.binding_cases import BINDING_GROUPS
from tests.system.conformance.case import Groups
from tests.system.conformance.sdk_cases import SDK_GROUPS
from tests.system.conformance.wrangler_cases import WRANGLER_GROUPS

BEGIN, END = "<!-- compatibility: begin -->", "<!-- compatibility: end -->"
SAME = "the same"

CLIENTS: dict[str, Groups] = {
    "a Worker, run by workerd or Miniflare": BINDING_GROUPS,
    "the Python SDK, versions 5 and 4.3.1": SDK_GROUPS,
    "wrangler": WRANGLER_GROUPS,
}


def markdown() -> str:
    """Return all tables, as they stand between the two markers of
    docs/reference/compatibility.md.
    """
    return "\n".join(["", *_tables()]) + "\n"


def put_into(text: str) -> str:
    """Return the text of a document with new tables between its markers."""
    return put_between(text, BEGIN, markdown(), END)


def _tables() -> Iterator[str]:
    for client, groups in CLIENTS.items():
        yield from table_head(client, "at Cloudflare", "with kvp2p")
        for group, cases in groups.items():
            yield table_row(f"**{group}**", "", "")
            yield from (
                table_row(_cell(case.behaviour), _cell(case.shown), _cell(case.kvp2p) or SAME)
                for case in cases
            )
        yield ""


def _cell(text: str) -> str:
    return text.replace("|", "\\|")
