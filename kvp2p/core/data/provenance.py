"""Records which tokens have given access to a member, an edge, an object store or another token.

After a token was stolen, an admin must find all access that the thief has created. So each such
system row has the ids of the tokens that have created or changed it, with all their ancestors
(`Token.lineage`). A search then finds the row also if the thief has used a child of the stolen
token, and has revoked the child. `http/api/admin/access.py` lists these ids.
"""

from typing import Final

from msgspec import field, structs

from kvp2p.core.data.unknown_fields import Record
from kvp2p.core.limits import TOKEN_ANCESTORS_MAX

PROVENANCE_IDS_MAX: Final = 2 * TOKEN_ANCESTORS_MAX  # tokens that a row names for its changes


class Provenance(Record, frozen=True, omit_defaults=True):
    """The ids of tokens, with those of their ancestors.

    created_by  the last one has created the row. For a machine, the first one is its join token.
                Empty after `kvp2p init` and `kvp2p restore`
    changed_by  those of the latest changes. The last one has made the last change
    """

    created_by: tuple[str, ...] = field(name="created_by", default=())
    changed_by: tuple[str, ...] = field(name="changed_by", default=())

    def changed(self, lineage: tuple[str, ...]) -> Provenance:
        """Return the provenance after a change by the token with this lineage.

        A thief cannot push out the id of the stolen token: each of its changes adds that id again.
        """
        earlier = [token_id for token_id in self.changed_by if token_id not in lineage]
        return structs.replace(self, changed_by=(*earlier, *lineage)[-PROVENANCE_IDS_MAX:])


NO_PROVENANCE: Final = Provenance()
