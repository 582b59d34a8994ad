"""The tables of bad input as Markdown, for kvp2p/docs/reference/bad-input.md. `scripts/docs_tables
bad-input` prints them.
"""

from collections.abc import Iterable, Iterator

from tests.documents.document_tables import put_between, table_head, table_row
from tests.system.bad_input.abuse_table import ABUSE
from tests.system.bad_input.config_table import CONFIG
from tests.system.bad_input.http_table import HTTP_GROUPS
from tests.system.bad_input.mesh_table import MESH_GROUPS
from tests.system.bad_input.rows import PlayRow

BEGIN, END = "<!-- bad input: begin -->", "<!-- bad input: end -->"


def markdown() -> str:
    """Return the text between the two markers of the document."""
    return "\n".join(["", *_http(), "", *_abuse(), "", *_mesh(), "", *_config(), "", ""])


def put_into(text: str) -> str:
    """Return a document with new tables between its markers."""
    return put_between(text, BEGIN, markdown(), END)


def _http() -> Iterator[str]:
    yield from table_head("request", "response", "connection")
    for group, rows in HTTP_GROUPS.items():
        yield table_row(f"**{group}**", "", "")
        for row in rows:
            yield table_row(row.what, row.shown, "closed" if row.closes else "kept open")


def _abuse() -> Iterator[str]:
    yield from table_head("slow clients and many clients", "result", "")
    yield from (table_row(row.what, _ending(row), row.note) for row in ABUSE)


def _mesh() -> Iterator[str]:
    yield from table_head(
        "input to the mesh port",
        "result, or the reason that the node sends",
        "log line, and remarks",
    )
    for group, rows in MESH_GROUPS.items():
        yield table_row(f"**{group}**", "", "")
        for row in rows:
            logged = f"`{row.log.removeprefix('n2: ')}`" if row.log else ""
            yield table_row(row.what, _ending(row), _joined(logged, row.note))


def _config() -> Iterator[str]:
    yield from table_head("wrong setting in `kvp2p.toml`", "error at the start")
    yield from (table_row(row.what, f"`{row.says}`") for row in CONFIG)


def _ending(row: PlayRow) -> str:
    return f"`{row.ends}`" if row.is_told else row.ends


def _joined(*parts: str) -> str:
    return "; ".join(_kept(parts))


def _kept(parts: Iterable[str]) -> Iterator[str]:
    return (part for part in parts if part)
