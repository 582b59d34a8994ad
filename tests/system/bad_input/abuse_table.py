"""Slow clients and many clients at the data port. `abuse_plays.py` runs the rows."""

from tests.system.bad_input.rows import PlayRow

ABUSE: tuple[PlayRow, ...] = (
    PlayRow(
        what="headers sent byte by byte, on 50 connections",
        play="drip_head",
        ends="408 `request_timeout`, closed",
        is_told=False,
        note="`head_timeout_ms` after its first byte",
    ),
    PlayRow(
        what="a body sent byte by byte",
        play="drip_body",
        ends="200, stored",
        is_told=False,
        note="one byte within each `body_timeout_ms` is enough",
    ),
    PlayRow(
        what="a body that stops before its end, with `Content-Length` or in chunks",
        play="half_body",
        ends="408 `request_timeout`, closed",
        is_told=False,
        note="`body_timeout_ms` after its last byte; the key keeps its old value",
    ),
    PlayRow(
        what="a client that disconnects before the end of a body",
        play="leave_in_body",
        ends="nothing is stored",
        is_told=False,
        note="the key keeps its old value",
    ),
    PlayRow(
        what="1 000 idle connections",
        play="thousand_idle",
        ends="closed without a response",
        is_told=False,
        note="after `idle_timeout_ms`",
    ),
    PlayRow(
        what="random bytes on 300 connections at the same time",
        play="garbage_in_crowds",
        ends="400 `malformed_request`, closed",
        is_told=False,
    ),
    PlayRow(
        what="300 TLS handshakes that stop, at the same time",
        play="crowd_of_unfinished_tls",
        ends="closed",
        is_told=False,
        note="`head_timeout_ms` after their first byte",
    ),
    PlayRow(
        what="random bytes in the first TLS message or after it, on 300 connections",
        play="garbage_in_tls",
        ends="closed",
        is_told=False,
    ),
    PlayRow(
        what="a client that requests 25 MiB and never reads, on 4 connections",
        play="never_reads_large_value",
        ends="disconnected",
        is_told=False,
        note="when it is `body_timeout_ms` behind `download_bytes_per_second_min`",
    ),
    PlayRow(
        what="a client that sends many requests and never reads",
        play="never_reads_pipeline",
        ends="disconnected",
        is_told=False,
        note="the node reads no further requests while 1 MiB of responses is unread",
    ),
    PlayRow(
        what="25 MiB without a valid token, on 4 connections",
        play="large_bodies_of_strangers",
        ends="401 `unauthorized`, kept open",
        is_told=False,
        note="the node discards the body as it arrives",
    ),
)
