"""Markdown tables for the documents, and the function that inserts them."""


def table_row(*cells: str) -> str:
    """Return one line of a Markdown table."""
    return f"| {' | '.join(cells)} |"


def table_head(*cells: str) -> list[str]:
    """Return the head of a Markdown table: the line of titles and the line of dashes."""
    return [table_row(*cells), table_row(*("---" for _ in cells))]


def put_between(text: str, begin: str, table: str, end: str) -> str:
    """Return a document with a new table between its markers. Raises ValueError without markers."""
    before, found_begin, rest = text.partition(begin)
    _, found_end, after = rest.partition(end)
    if not (found_begin and found_end):
        raise ValueError(f"the document needs {begin} and, after it, {end}")
    return f"{before}{begin}\n{table}{end}{after}"
