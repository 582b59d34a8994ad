"""Invalid input to the mesh port, by strangers and by faulty members, and how their links end.

`mesh_plays.py` runs the rows.
"""

from tests.system.bad_input.certificate_table import JOINING, TLS
from tests.system.bad_input.rows import PlayRow

STRANGERS: tuple[PlayRow, ...] = (
    PlayRow(
        what=(
            "random bytes, an incomplete TLS message, endless headers, random bytes after the "
            "upgrade, or an unmasked or endless websocket frame"
        ),
        play="garbage",
        ends="closed",
        is_told=False,
    ),
    PlayRow(
        what="an HTTP request of a client that expects the data port",
        play="http_client",
        ends="404 with the URL of the data port",
        is_told=False,
    ),
    PlayRow(
        what="a connection that sends nothing, before or after the upgrade",
        play="silence",
        ends="closed after the handshake timeout",
        is_told=False,
        log="handshake_refused timeout",
    ),
    PlayRow(
        what="the upgrade request sent byte by byte",
        play="drip_upgrade",
        ends="closed after the handshake timeout",
        is_told=False,
        log="handshake_refused timeout",
    ),
    PlayRow(
        what="a reset during the upgrade, 40 times",
        play="reset_in_upgrade",
        ends="closed",
        is_told=False,
    ),
    PlayRow(
        what="65 connections that do not finish the handshake",
        play="many_unproven",
        ends="the 65th is closed at once",
        is_told=False,
        log="handshake_refused too_many_unproven",
    ),
    PlayRow(
        what="a stranger who connects as an edge, with a key that the cluster has not admitted",
        play="unknown_edge",
        ends="the cluster has no edge stranger with this key: it was removed, replaced or "
        "forgotten, "
        "or the cluster was restored to a time before it joined",
    ),
    PlayRow(
        what="a first message that is empty, text, random, incomplete, or over 512 bytes",
        play="no_hello",
        ends="malformed",
        log="handshake_refused malformed",
    ),
    PlayRow(
        what="the id of another cluster",
        play="other_cluster",
        ends="other_cluster",
        log="handshake_refused other_cluster",
    ),
    PlayRow(
        what="an unsupported version of the protocol",
        play="other_version",
        ends="other_version",
        log="handshake_refused other_version",
    ),
    PlayRow(
        what="a wrong cluster key",
        play="wrong_key",
        ends="wrong_key",
        log="handshake_refused wrong_key",
    ),
    PlayRow(
        what="a recorded handshake of a member",
        play="replayed_handshake",
        ends="wrong_key",
        log="handshake_refused wrong_key",
    ),
    PlayRow(
        what=(
            "a server at a URL that the node dials, which returns the node's own challenge and "
            "proof"
        ),
        play="reflected_challenge",
        ends="wrong_key",
        log="n2: handshake_refused wrong_key",
    ),
    PlayRow(
        what="such a server that resets the connection, sends random bytes, or refuses the upgrade",
        play="trap_that_spoils_the_upgrade",
        ends="the node keeps dialling",
        is_told=False,
        log="n2: dial_failed connection_lost",
    ),
    PlayRow(
        what="such a server that returns the node's own hello",
        play="reflected_hello",
        ends="self_connection",
        note="the node stops dialling that URL",
    ),
    PlayRow(
        what="another process with the id of the node",
        play="copied_node_id",
        ends="copied_node_id",
        log="copied_node two machines run n1: …",
    ),
)

MEMBERS: tuple[PlayRow, ...] = (
    PlayRow(
        what="random bytes, text, an empty message, or a message of an unknown kind",
        play="member_garbage",
        ends="protocol error: …",
        log="link_down protocol error: …",
    ),
    PlayRow(
        what="a message of over 256 KiB",
        play="member_oversize",
        ends="Exceeded maximum message size: 262144 bytes",
        # Either end may be the first to report the error.
        log="link_down … 262144 bytes",
    ),
    PlayRow(
        what="an incomplete message",
        play="member_half_item",
        ends="protocol error: the payload ends inside an item",
        log="link_down protocol error: the payload ends inside an item",
    ),
    PlayRow(
        what="an incomplete websocket frame, then nothing",
        play="member_half_frame",
        ends="the peer was silent for … s",
        log="link_down the peer was silent for … s",
    ),
    PlayRow(
        what="a websocket frame sent byte by byte",
        play="member_drip",
        ends="the peer was silent for … s",
        log="link_down the peer was silent for … s",
    ),
    PlayRow(
        what="data, but no response to a ping",
        play="member_mute",
        ends="the peer answered no ping for … s",
        log="link_down the peer answered no ping for … s",
    ),
    PlayRow(
        what="a damaged row, or positions that do not ascend or do not fit their entry",
        play="member_bad_entries",
        ends="protocol error: …",
        log="link_down protocol error: …",
    ),
    PlayRow(
        what="more simultaneous requests than the protocol allows",
        play="member_asks_too_much",
        ends="the peer sent more requests at once than the protocol allows",
        log="link_down the peer sent more requests at once than the protocol allows",
    ),
    PlayRow(
        what="entries or acks of the leader's own term, at positions that it never issued",
        play="made_up_positions",
        ends="the link stays open",
        is_told=False,
        note="the leader ignores them",
    ),
    PlayRow(
        what="a request for a pre-vote, while the leader is healthy",
        play="needless_election",
        ends="the link stays open",
        is_told=False,
        note="it gets no vote, and the term stays",
    ),
    PlayRow(
        what="a later term, entries, and the removal of the leader, all from another epoch",
        play="other_epoch",
        ends="the link stays open",
        is_told=False,
        log="other_epoch",
        note="the leader ignores them",
    ),
    PlayRow(
        what="stamps after the year 2262, or a row with the stamp 0",
        play="impossible_stamps",
        ends="protocol error: …",
        log="link_down protocol error: …",
    ),
    PlayRow(
        what="a write to an unknown namespace",
        play="forward_to_unknown_namespace",
        ends="namespace_not_found",
    ),
    PlayRow(
        what="a second process with the id of a linked member",
        play="copied_member",
        ends="copied_node_id",
        log="copied_node two processes at 127.0.0.1 run …",
        note="the first link stays open",
    ),
    PlayRow(
        what="the same, when the first process answers no ping",
        play="restarted_member",
        ends="the peer has restarted",
        log="link_down the peer has restarted",
    ),
    PlayRow(
        what="a second link from the same process",
        play="second_link",
        ends="already_linked",
    ),
    PlayRow(
        what="a member with the name of another member",
        play="two_with_one_name",
        ends="the link stays open",
        is_told=False,
        log="two_members_with_one_name",
    ),
)

MESH_GROUPS: dict[str, tuple[PlayRow, ...]] = {
    # A row of "Strangers" makes the node stop dialling the server that rows about TLS need.
    "Certificates and TLS": TLS,
    "Strangers": STRANGERS,
    "Faulty members": MEMBERS,
    "Machines that join": JOINING,
}
