"""The names that a program meets through the HTTP API, and the rules for them.

The core defines them beside the data that they name. The tools import them from here, so that they
depend only on what the API shows, and not on the folders of the core.
"""

from kvp2p.core.data.admission import JOIN_PREFIX
from kvp2p.core.data.edges import EDGE_PREFIX, NAME_PATTERN, matches_title
from kvp2p.core.data.row import join_metadata
from kvp2p.core.data.sites import SITE_MARK, SITE_PREFIX
from kvp2p.core.data.system_rows import TOKEN_PREFIX, USED_PREFIX, common_prefix
from kvp2p.core.data.trust import TRUST_PREFIX

__all__ = [  # noqa: RUF022  grouped by their use
    # The keys of system rows in a journal begin with these.
    "EDGE_PREFIX",
    "JOIN_PREFIX",
    "SITE_PREFIX",
    "TOKEN_PREFIX",
    "TRUST_PREFIX",
    "USED_PREFIX",
    # The names of sites and edges, and the patterns in their rights.
    "NAME_PATTERN",
    "SITE_MARK",
    "matches_title",
    # The prefix that some keys share, and the bytes that count for the limit of metadata.
    "common_prefix",
    "join_metadata",
]
