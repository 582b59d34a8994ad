"""Handles the request that starts a watch.

In and out: target and headers of a request in, a `Watcher` out. Raises RequestError and StoreError.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from kvp2p.core.data.system_rows import Permission
from kvp2p.gateway.current_view import CurrentView
from kvp2p.gateway.header_fields import HeaderFields
from kvp2p.gateway.request_target import Target, flag_of, parse_query, prefix_of
from kvp2p.gateway.watch.watcher import Watcher
from kvp2p.gateway.watch.watchers import Watchers
from kvp2p.http.token_check import TokenChecker
from kvp2p.http.token_rules import TokenRules
from kvp2p.store.watch import Watch

_PARAMETERS: Final = frozenset({b"watch", b"prefix", b"values", b"after", b"skip_existing"})


@dataclass(frozen=True, slots=True)
class WatchHandler:
    """Creates the watchers of one gateway."""

    view: CurrentView
    token_checker: TokenChecker
    rules: TokenRules
    watchers: Watchers

    def watcher(self, target: Target, fields: HeaderFields) -> Watcher:
        """Return the watcher of a request. It starts when the head of its response is sent."""
        view = self.view.open()
        token = self.token_checker.token(view, fields.authorization)
        namespace = self.token_checker.namespace(view, token, target.namespace, Permission.READ)
        query = parse_query(target.query, _PARAMETERS)
        # A browser reconnects with its first URL and the header, so the header is newer.
        after = fields.values.get(b"last-event-id") or query.get(b"after")
        watch = Watch(
            namespace.namespace,
            prefix_of(query),
            after.decode("ascii", "replace") if after else None,
            skips_existing=flag_of(query, b"skip_existing"),
        )
        has_values = flag_of(query, b"values")
        return Watcher(
            self.watchers, watch, fields.authorization, token, self.rules, has_values=has_values
        )
