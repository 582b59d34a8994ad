"""The list of all access to a cluster: tokens, trust rules, nodes, sites, archive and bucket.

Decides: what counts as a grant, and the command that ends each one.
Keeps true: the list has every grant that was acknowledged before the request. The request fails if
no leader confirms this. The leader refuses the writes of a revoked token, so a list after a
revocation has every grant that this token has created.
"""

import re
import shlex
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from starlette.requests import Request

from kvp2p.core.data.admission import ADMITTED_PREFIX, AdmittedRow, admitted_node
from kvp2p.core.data.edges import EDGE_PREFIX, EdgeRow, decode_row_value
from kvp2p.core.data.operations import Ending
from kvp2p.core.data.sites import SITE_PREFIX, SiteRow
from kvp2p.core.data.system_rows import Permission, Token
from kvp2p.core.errors import RequestError
from kvp2p.core.ids import NamespaceId
from kvp2p.core.state.archive_backlog import archive_of
from kvp2p.core.state.store_port import ReadTransaction, system_rows_under
from kvp2p.core.state.system_state import bucket_of, removed_members_of, voters_of
from kvp2p.http.api.admin.join_tokens import usable_join_tokens
from kvp2p.http.api.admin.permissions import Handlers
from kvp2p.http.api.admin.token_rights import grouped_scopes
from kvp2p.http.api.admin.trust import trust_info
from kvp2p.http.consistency import not_linearizable
from kvp2p.runtime.tokens.signed_in import all_rules
from kvp2p.runtime.tokens.token_index import token_index, whole_token
from kvp2p.schema.admin_documents import AccessList, Grant
from kvp2p.schema.status.edges import format_rights
from kvp2p.schema.status.trust import format_claims, format_rule_rights
from kvp2p.store.reads.replica import Replica, View

_EVERYTHING: Final = "all data, and the keys of the cluster"


class AdminAccess(Handlers):
    """The route /admin/v1/access."""

    async def list(self, request: Request) -> AccessList:
        """Return all grants, or those that the token `granted_by` or its descendants have given."""
        wanted = request.query_params.get("granted_by")
        if wanted is not None and not re.fullmatch("[0-9a-f]{16}", wanted):
            message = "granted_by must be the id of a token or join token, which has 16 hex digits"
            raise RequestError("bad_query", message)
        outcome = await self._node.read_index()
        if outcome.ending is not Ending.ACKED:
            raise not_linearizable(outcome.code, outcome.message)
        with self._permissions.view(request, Permission.ADMIN) as (view, _):
            grants = grants_in(self._permissions.replica, view, {wanted} if wanted else None)
        return AccessList(grants=grants)


def grants_in(replica: Replica, view: View, granted_by: set[str] | None) -> list[Grant]:
    """Return all grants, or those that these tokens or their descendants have given."""

    def is_wanted(ids: Iterable[str]) -> bool:
        return granted_by is None or not granted_by.isdisjoint(ids)

    txn = view.transaction
    titles = {found.namespace: found.title for found in replica.namespaces()}
    grants = [*_members(txn), *_object_stores(txn), *_tokens(view, titles, is_wanted)]
    grants += [*_trust_rules(txn), *_edges(txn), *_sites(txn)]
    return [grant for grant in grants if is_wanted((*grant.created_by, *grant.changed_by))]


def _members(txn: ReadTransaction) -> Iterator[Grant]:
    """Yield all admitted members, also those that have never started."""
    names = {member.node: member.name for member in txn.members}
    gone = removed_members_of(txn) - voters_of(txn).nodes()  # a removed voter still gets all data
    for key, row in system_rows_under(txn, ADMITTED_PREFIX):
        node = admitted_node(key)
        admitted = decode_row_value(row, AdmittedRow)
        if node is not None and admitted is not None and node not in gone:
            yield Grant(
                kind="member",
                id=node.hex(),
                name=names.get(node, ""),
                scope=_EVERYTHING,
                created_by=admitted.provenance.created_by,
                end_command=f"kvp2p member remove {node.hex()}",
            )


def _object_stores(txn: ReadTransaction) -> Iterator[Grant]:
    if archive := archive_of(txn):
        yield Grant(
            kind="archive",
            id=archive.url,
            scope=_EVERYTHING,
            created_by=archive.provenance.created_by,
            changed_by=archive.provenance.changed_by,
            end_command="kvp2p archive stop",
        )
    if bucket := bucket_of(txn):
        yield Grant(
            kind="bucket",
            id=bucket.url,
            scope="large values, encrypted",
            created_by=bucket.provenance.created_by,
            changed_by=bucket.provenance.changed_by,
            end_command="kvp2p bucket set OTHER_URL",
        )


def _tokens(
    view: View, titles: dict[NamespaceId, str], is_wanted: Callable[[Iterable[str]], bool]
) -> Iterator[Grant]:
    tokens = {head.token_id: head for head in token_index(view.transaction).heads.values()}
    lasting = (head for head in tokens.values() if not head.rule)  # the others end with a rule
    for head in sorted(lasting, key=lambda head: (head.created_ms, head.token_id)):
        if not is_wanted((*head.lineage[:-1], *head.provenance.changed_by)):
            continue  # a token with many namespaces is slow to decode
        token = whole_token(view.transaction, head)
        is_own = token.account == view.transaction.identity.account
        account = "" if is_own else f"; account {token.account.hex()}"
        # If a thief has granted it admin, the thief may have created its children.
        is_raised = token.provenance.changed_by and token.has(Permission.ADMIN)
        yield Grant(
            kind="token",
            id=token.token_id,
            name=token.name,
            scope=_token_scope(token, titles) + account,
            expires_at=token.expires_at or None,
            created_by=token.lineage[:-1],
            changed_by=token.provenance.changed_by,
            end_command=f"kvp2p token revoke {token.token_id}"
            + (" --with-children" if is_raised else ""),
        )
    for join_token in usable_join_tokens(view):
        yield Grant(
            kind="join-token",
            id=join_token.id,
            scope=f"admits edges to {join_token.site}" if join_token.site else "admits members",
            expires_at=join_token.expires_at,
            created_by=tokens[join_token.parent].lineage if join_token.parent else (),
            end_command=f"kvp2p join-token revoke {join_token.id}",
        )


def _token_scope(token: Token, titles: dict[NamespaceId, str]) -> str:
    scopes = []
    for namespaces, permissions in grouped_scopes(token).items():
        names = sorted(titles.get(namespace, namespace.hex()) for namespace in namespaces or ())
        scopes.append(f"{', '.join(permissions)}: {', '.join(names) or 'all namespaces'}")
    prefixes = [f"prefix {prefix.decode('utf-8', 'replace')!r}" for prefix in token.prefixes]
    prefixes += [
        f"write prefix {titles.get(namespace, namespace.hex())}={prefix.decode(errors='replace')}"
        for namespace, prefix in token.write_prefixes
    ]
    return "; ".join([*scopes, *prefixes])


def _trust_rules(txn: ReadTransaction) -> Iterator[Grant]:
    for name, rule, _, anchor in all_rules(txn):
        if anchor is not None:
            info = trust_info(rule, anchor, 0)
            is_own = anchor.account == txn.identity.account
            account = "" if is_own else f"; account {info.account}"
            callers = f"{format_claims(info)} at {rule.issuer}"
            yield Grant(
                kind="trust-rule",
                id=info.id,
                name=name,
                scope=f"{format_rule_rights(info)}{account}; for {callers}",
                expires_at=info.expires_at,
                created_by=anchor.lineage[:-1],
                changed_by=rule.provenance.changed_by,
                end_command=f"kvp2p trust remove {name}",
            )


def _edges(txn: ReadTransaction) -> Iterator[Grant]:
    for key, row in system_rows_under(txn, EDGE_PREFIX):
        if edge := decode_row_value(row, EdgeRow):
            name = key.removeprefix(EDGE_PREFIX).decode("utf-8", "replace")
            yield Grant(
                kind="edge",
                id=name,
                scope=f"the rights of the site {edge.site}",
                created_by=edge.provenance.created_by,
                changed_by=edge.provenance.changed_by,
                end_command=f"kvp2p edge remove {shlex.quote(name)}",
            )


def _sites(txn: ReadTransaction) -> Iterator[Grant]:
    for key, row in system_rows_under(txn, SITE_PREFIX):
        if site := decode_row_value(row, SiteRow):
            name = key.removeprefix(SITE_PREFIX).decode("utf-8", "replace")
            yield Grant(
                kind="site",
                id=name,
                scope=format_rights(site.rights),
                created_by=site.provenance.created_by,
                changed_by=site.provenance.changed_by,
                end_command=f"kvp2p site remove {shlex.quote(name)} --with-edges",
            )
