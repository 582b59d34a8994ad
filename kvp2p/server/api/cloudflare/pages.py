"""Splits a list into numbered pages.

Decides: the size of a page, and the counts in `result_info`.
Keeps true: a request for page 9 of 3 gets an empty page, and no error. Some clients read pages
until they get an empty page, others use `total_count`.
In and out: all items and the call's `page` and `per_page` in, a response out. Raises RequestError
`bad_query`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from starlette.responses import Response

from kvp2p.core.errors import RequestError
from kvp2p.server.api.cloudflare.call import Call
from kvp2p.server.api.cloudflare.envelope import result_response

_PAGE_DEFAULT: Final = 20
_PAGE_MAX: Final = 1_000  # wrangler requests pages of this size


def page_response(call: Call, items: Sequence[object]) -> Response:
    """Return the page of `items` that a call requests."""
    page, per_page = call.number(b"page", 1), call.number(b"per_page", _PAGE_DEFAULT)
    if page is None or page < 1:
        raise RequestError("bad_query", "page must be a number of at least 1")
    if per_page is None or per_page < 1:
        raise RequestError("bad_query", "per_page must be a number of at least 1")
    per_page = min(per_page, _PAGE_MAX)
    shown = items[(page - 1) * per_page : page * per_page]
    return result_response(
        shown,
        {
            "page": page,
            "per_page": per_page,
            "count": len(shown),
            "total_count": len(items),
            "total_pages": -(-len(items) // per_page),
        },
    )
