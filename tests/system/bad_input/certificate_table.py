"""Invalid certificates, other misuse of TLS, and invalid join requests on the mesh port.

`certificate_plays.py` and `join_plays.py` run the rows.
"""

from tests.system.bad_input.rows import PlayRow

TLS: tuple[PlayRow, ...] = (
    PlayRow(
        what="a self-made certificate, or one from the authority of another cluster",
        play="certificate_of_an_unknown_authority",
        ends="it does not know the authority of this machine's certificate",
    ),
    PlayRow(
        what="an expired certificate",
        play="expired_certificate",
        ends="it says that this machine's certificate has expired; check the clocks",
    ),
    PlayRow(
        what="a certificate that is not valid yet",
        play="certificate_that_is_not_valid_yet",
        ends="it does not accept this machine's certificate",
    ),
    PlayRow(
        what="a certificate whose signature is truncated",
        play="truncated_certificate",
        ends="the TLS handshake failed: …",
    ),
    PlayRow(
        what="a valid certificate for a node that the cluster has not admitted",
        play="certificate_of_an_unknown_node",
        ends="not_admitted",
        log="handshake_refused not_admitted",
    ),
    PlayRow(
        what="a valid certificate with the id of a member, but another key",
        play="certificate_with_another_key",
        ends="not_admitted",
        log="handshake_refused not_admitted",
        note="a removed member can make such certificates",
    ),
    PlayRow(
        what="a certificate that hides the key of a member, or has strange names",
        play="strange_certificates",
        ends="closed",
        is_told=False,
    ),
    PlayRow(
        what="the certificate of a removed member",
        play="removed_member",
        ends="it was removed from the cluster",
        log="link_down it was removed from the cluster",
        note="the node ignores its messages",
    ),
    PlayRow(
        what="a removed member's claim that another process has the id of the leader",
        play="copy_claim_of_a_removed_member",
        ends="closed",
        is_told=False,
    ),
    PlayRow(
        what="a member's handshake without TLS",
        play="handshake_without_tls",
        ends="not_encrypted",
        log="handshake_refused not_encrypted",
    ),
    PlayRow(
        what="TLS 1.2",
        play="old_version_of_tls",
        ends="it needs another version of TLS",
    ),
    PlayRow(
        what="a TLS handshake that stops, at any point",
        play="unfinished_tls",
        ends="closed after the handshake timeout",
        is_told=False,
        log="handshake_refused timeout",
    ),
    PlayRow(
        what="200 TLS handshakes that stop, at the same time",
        play="crowd_of_unfinished_tls",
        ends="closed",
        is_told=False,
        log="handshake_refused too_many_unproven",
        note="links that are open already stay open",
    ),
    PlayRow(
        what="random bytes after the first TLS message, or after the TLS handshake",
        play="garbage_in_tls",
        ends="closed",
        is_told=False,
    ),
    PlayRow(
        what="a server at a URL that the node dials, which answers without TLS",
        play="trap_without_tls",
        ends="the node keeps dialling",
        is_told=False,
        log="n2: dial_failed connection_lost",
        note="the node sends it nothing but the first message of TLS",
    ),
    PlayRow(
        what="such a server with an invalid certificate, or with TLS 1.2",
        play="trap_with_an_invalid_certificate",
        ends="the node keeps dialling",
        is_told=False,
        log="n2: dial_failed connection_lost",
    ),
    PlayRow(
        what="such a server with the id of a member, but another key",
        play="trap_with_another_key",
        ends="not_admitted",
        log="n2: handshake_refused not_admitted",
    ),
)

JOINING: tuple[PlayRow, ...] = (
    PlayRow(
        what="a join request that is random, incomplete or too long",
        play="invalid_join_requests",
        ends="no_certificate",
        log="handshake_refused no_certificate",
    ),
    PlayRow(
        what="a member's handshake or messages from a machine without a certificate",
        play="link_without_a_certificate",
        ends="no_certificate",
        log="handshake_refused no_certificate",
    ),
    PlayRow(
        what="a join token of another cluster",
        play="token_of_another_cluster",
        ends="… belongs to another cluster than the join token, … Nothing was sent. …",
        note="the new machine notices it",
    ),
    PlayRow(
        what="a join token with a wrong secret",
        play="damaged_token",
        ends="the cluster refuses: the join token is unknown: …",
        log="join_refused unauthorized",
    ),
    PlayRow(
        what="a valid join token, in a cluster that has 32 members",
        play="one_member_too_many",
        ends="the cluster refuses: the cluster has 32 members, which is the limit. …",
        log="join_refused member_limit",
    ),
    PlayRow(
        what="a join token that was used before",
        play="token_used_twice",
        ends="the cluster refuses: the join token was used already: it works once. …",
        log="join_refused unauthorized",
    ),
    PlayRow(
        what="a join token that 10 machines use at the same time",
        play="token_used_by_many_at_once",
        ends="one of them joins",
        is_told=False,
        log="join_refused unauthorized",
    ),
    PlayRow(
        what="a valid join token, with the id of a member",
        play="join_as_another_member",
        ends="the cluster refuses: the cluster has a node with this id already",
        log="join_refused bad_request",
        note="the member keeps its key",
    ),
    PlayRow(
        what="a join token for edges, from a machine that asks to be a member",
        play="member_with_a_token_for_edges",
        ends="the cluster refuses: the join token admits only edges",
        log="join_refused unauthorized",
    ),
    PlayRow(
        what="an expired join token",
        play="expired_token",
        ends="the cluster refuses: the join token has expired. …",
        log="join_refused unauthorized",
    ),
)
