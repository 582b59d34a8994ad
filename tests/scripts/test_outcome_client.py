"""`OutcomeClient`: the requests that it sends, and the outcome of each response [I10]."""

import json

import pytest
import trio

from kvp2p.client import Found, KeyInfo, KeyPage, Namespace, RequestFailed, Unavailable
from scripts.programs.outcome_client import (
    Acked,
    ClientConfig,
    OutcomeClient,
    Refused,
    Unknown,
    open_client,
)
from tests.client.fake_server import Caller, Handler, Seen, answer, fake_server, refusal, saying

VERSION = "0123456789" * 4
HAS_VERSION = b"KV-Version: " + VERSION.encode()
RECONNECTING = ClientConfig(reconnects=True)


def no_node(status: int) -> str:
    return f"the node answered {status}, but not like a kvp2p node"


async def cut_after_reading(caller: Caller) -> None:
    await caller.read()


async def test_get_returns_value_version_metadata_and_expiry() -> None:
    headers = (HAS_VERSION, b'KV-Metadata: {"a":"\\u00e9"}', b"KV-Expires-At: 1800000000")
    said = (answer(200, b"\x00value", *headers), answer(200, b"", HAS_VERSION))
    async with fake_server(saying(*said)) as url, open_client(url) as client:
        full, bare = await client.get("n", "k"), await client.get("n", "k")
    assert full is not None
    assert bare is not None
    assert (full.value, full.version, full.metadata, full.expires_at) == (
        b"\0value",
        VERSION,
        {"a": "é"},
        1_800_000_000,
    )
    assert (bare.value, bare.version, bare.metadata, bare.expires_at) == (b"", VERSION, None, None)
    assert repr(full) == f"Found(value_bytes=6, version='{VERSION}')"


@pytest.mark.parametrize(
    ("key", "path"),
    [
        ("domain/de_DE/Côte", b"domain/de_DE/C%C3%B4te"),
        (b"\xff\x00 ", b"%FF%00%20"),
        ("a//b/../c/./", b"a//b/../c/./"),
        ("..", b".."),
        ('+?#%&=;@:[]"', b"%2B%3F%23%25%26%3D%3B%40%3A%5B%5D%22"),
        ("AZaz09-._~", b"AZaz09-._~"),
        ("", b""),
    ],
)
async def test_keys_are_encoded_but_never_normalised(key: str | bytes, path: bytes) -> None:
    seen: list[Seen] = []
    said = (
        refusal(404, "key_not_found", "no"),
        answer(200, b"{}", HAS_VERSION),
        answer(204, b"", HAS_VERSION),
    )
    async with fake_server(saying(*said, seen=seen)) as url, open_client(url) as client:
        assert await client.get("my/title", key) is None
        await client.put("my/title", key, b"")
        await client.delete("my/title", key)
    assert [request.line.split(b" ")[1] for request in seen] == [b"/v1/my%2Ftitle/" + path] * 3


async def test_every_write_says_when_it_is_to_be_acknowledged() -> None:
    seen: list[Seen] = []
    config = ClientConfig(acknowledge="all")
    said = [answer(200, b"{}", HAS_VERSION)] * 3
    async with (
        fake_server(saying(*said, seen=seen)) as url,
        open_client(url, config=config) as client,
    ):
        await client.put("n", "k", b"v")
        await client.delete("n", "k")
        await client.get("n", "k")
    assert [request.headers.get(b"kv-acknowledge") for request in seen] == [b"all", b"all", None]


async def test_linearizable_reads_send_their_header() -> None:
    seen: list[Seen] = []
    said = [answer(200, b'{"keys":[],"list_complete":true}', HAS_VERSION)] * 3
    async with fake_server(saying(*said, seen=seen)) as url, open_client(url) as client:
        await client.get("n", "k", linearizable=True)
        await client.list_keys("n", linearizable=True)
        await client.list_keys("n")
    wanted = [b"linearizable", b"linearizable", None]
    assert [request.headers.get(b"kv-consistency") for request in seen] == wanted


async def test_conditions_metadata_and_expiry_are_sent_as_headers() -> None:
    seen: list[Seen] = []
    said = [answer(200, b"{}", HAS_VERSION)] * 4
    async with fake_server(saying(*said, seen=seen)) as url, open_client(url) as client:
        await client.put("n", "k", b"v", {"é": [1, None]}, if_match=VERSION, expires_in_s=60)
        await client.put("n", "k", b"v", if_none_match=True, expires_at=1_800_000_000)
        await client.delete("n", "k", if_match=VERSION)
        await client.get("n", "k", min_version=VERSION)
    sent = [
        {name: value for name, value in request.headers.items() if name != b"host"}
        for request in seen
    ]
    match = b'"' + VERSION.encode() + b'"'
    metadata = b'{"\\u00e9":[1,null]}'
    assert sent == [
        {
            b"kv-metadata": metadata,
            b"if-match": match,
            b"kv-expires-in": b"60",
            b"content-length": b"1",
        },
        {b"if-none-match": b"*", b"kv-expires-at": b"1800000000", b"content-length": b"1"},
        {b"if-match": match},
        {b"kv-min-version": VERSION.encode()},
    ]


@pytest.mark.parametrize(
    ("said", "outcome"),
    [
        (answer(200, b'{"version": "other"}', HAS_VERSION), Acked(VERSION)),
        (answer(204, b"", HAS_VERSION, b"KV-Visible: pending"), Acked(VERSION, is_visible=False)),
        (answer(204), Acked("")),
        (answer(200, b"[not json"), Acked("")),
        (refusal(412, "condition_failed", "no"), Refused(412, "condition_failed", "said so")),
        (refusal(400, "bad_key", "no"), Refused(400, "bad_key", "said so")),
        (answer(413, b"plain text"), Unknown(no_node(413))),
        (
            refusal(503, "no_leader", "no", b"Retry-After: 2"),
            Refused(503, "no_leader", "said so", 2),
        ),
        (
            refusal(503, "busy", "no", b"Retry-After: Wed, 21 Oct 2026 07:28:00 GMT"),
            Refused(503, "busy", "said so"),
        ),
        (answer(503, b"", b"Retry-After: 2"), Unknown(no_node(503))),
        (answer(507), Unknown(no_node(507))),
        (refusal(500, "internal", "no"), Refused(500, "internal", "said so")),
        (answer(500), Unknown(no_node(500))),
        (answer(502, b"proxy"), Unknown(no_node(502))),
        (refusal(503, "cut", "unknown"), Unknown("503 cut: said so")),
        (refusal(504, "timeout", "unknown"), Unknown("504 timeout: said so")),
        (refusal(504, "timeout", "no"), Unknown("504 timeout: said so")),
        (answer(302), Unknown(no_node(302))),
        (b"HTTP/1.1 304 Not Modified\r\n\r\n", Unknown(no_node(304))),
    ],
)
async def test_response_to_a_write_determines_its_outcome(
    said: bytes, outcome: Acked | Refused | Unknown
) -> None:
    async with fake_server(saying(said, said, said)) as url, open_client(url) as client:
        assert await client.put("n", "k", b"v") == outcome
        assert await client.delete("n", "k") == outcome
        assert await client.delete_namespace("n") == outcome


async def test_write_is_sent_once_and_is_unknown_when_the_connection_is_lost() -> None:
    connections = 0
    requests: list[Seen] = []

    async def cut(caller: Caller) -> None:
        nonlocal connections
        connections += 1
        requests.extend(await caller.read())

    config = ClientConfig(reconnects=True, read_attempts_max=5)
    async with fake_server(cut) as url, open_client(url, config=config) as client:
        outcomes = [
            await client.put("n", "k", b"v"),
            await client.delete("n", "k"),
            await client.create_namespace("n"),
            await client.delete_namespace("n"),
        ]
        await trio.sleep(0.05)  # enough time for a repeated write to arrive
    unknown = Unknown("the server closed the connection")
    assert outcomes == [unknown] * 4
    assert len(requests) == connections == 4


async def test_write_that_was_never_sent_is_refused() -> None:
    async with fake_server(cut_after_reading) as url, open_client(url) as client:
        client.close()
        assert await client.put("n", "k", b"v") == Refused(0, "not_sent", "closed by the caller")
    async with open_client(url, config=RECONNECTING) as client:
        outcome = await client.put("n", "k", b"v")
        assert isinstance(outcome, Refused)
        assert (outcome.status, outcome.code, outcome.outcome) == (0, "not_sent", "refused")
        created = await client.create_namespace("n")
        assert isinstance(created, Refused)


@pytest.mark.parametrize(
    ("said", "failure", "retryable"),
    [
        (
            refusal(404, "namespace_not_found", "no"),
            RequestFailed("namespace_not_found", "said so", 404),
            False,
        ),
        (refusal(401, "unauthorized", "no"), RequestFailed("unauthorized", "said so", 401), False),
        (
            refusal(429, "slow", "no", b"Retry-After: 1"),
            Unavailable("slow", "said so", 429, 1),
            True,
        ),
        (
            refusal(503, "behind", "no", b"Retry-After: 3"),
            Unavailable("behind", "said so", 503, 3),
            True,
        ),
        (answer(500, b"\xff"), Unavailable("http_500", no_node(500), 500), True),
        (answer(204), RequestFailed("http_204", no_node(204), 204), False),
    ],
)
@pytest.mark.parametrize(
    ("method", "arguments"),
    [("get", ["n", "k"]), ("list_keys", ["n"]), ("list_namespaces", [])],
    ids=["get", "list_keys", "list_namespaces"],
)
async def test_error_response_to_a_read_is_raised(
    said: bytes, failure: RequestFailed, retryable: bool, method: str, arguments: list[str]
) -> None:
    async with fake_server(saying(said)) as url, open_client(url) as client:
        with pytest.raises(RequestFailed) as caught:
            await getattr(client, method)(*arguments)
    assert type(caught.value) is type(failure)
    assert str(caught.value) == str(failure)
    assert caught.value.retryable == retryable
    assert caught.value.retry_after_s == failure.retry_after_s


async def test_head_returns_the_response_without_a_body() -> None:
    said = b"HTTP/1.1 200 OK\r\nContent-Length: 99\r\nKV-Version: " + VERSION.encode() + b"\r\n\r\n"
    seen: list[Seen] = []
    async with fake_server(saying(said, answer(404), seen=seen)) as url, open_client(url) as client:
        there, missing = (
            await client.head("n", "k", min_version=VERSION),
            await client.head("n", "other"),
        )
    assert (there.status, there.headers[b"kv-version"], there.body) == (200, VERSION.encode(), b"")
    assert missing.status == 404
    assert seen[0].line == b"HEAD /v1/n/k HTTP/1.1"
    assert seen[0].headers[b"kv-min-version"] == VERSION.encode()


async def test_get_many_returns_values_in_the_order_of_the_keys() -> None:
    said = (
        answer(200, b"1", HAS_VERSION),
        refusal(404, "key_not_found", "no"),
        answer(200, b"3", HAS_VERSION),
    )
    async with fake_server(saying(*said)) as url, open_client(url) as client:
        results = await client.get_many("n", ["a", "b", "c"])
    assert [found.value if found is not None else None for found in results] == [b"1", None, b"3"]


async def test_get_many_raises_the_first_failure() -> None:
    async with fake_server(saying(answer(403), answer(403))) as url, open_client(url) as client:
        with pytest.raises(RequestFailed, match="403"):
            await client.get_many("n", ["a", "b"])
    async with fake_server(cut_after_reading) as url, open_client(url) as client:
        with pytest.raises(Unavailable):
            await client.get_many("n", ["a", "b"])


async def test_list_continues_with_the_cursor_of_the_previous_page() -> None:
    first = {
        "keys": [
            {"name": "a", "version": VERSION, "metadata": {"x": 1}, "expires_at": 1_800_000_000}
        ],
        "list_complete": False,
        "cursor": "c+/=",
    }
    last = {"keys": [{"name": "é", "version": VERSION}], "list_complete": True}
    seen: list[Seen] = []
    said = [answer(200, json.dumps(page).encode()) for page in (first, last)]
    async with fake_server(saying(*said, seen=seen)) as url, open_client(url) as client:
        page = await client.list_keys("n", limit=1)
        assert page == KeyPage((KeyInfo("a", VERSION, {"x": 1}, 1_800_000_000),), "c+/=")
        assert await client.list_keys("n", "p/é", 5, page.cursor) == KeyPage(
            (KeyInfo("é", VERSION),), None
        )
    assert [request.line for request in seen] == [
        b"GET /v1/n?limit=1 HTTP/1.1",
        b"GET /v1/n?limit=5&prefix=p%2F%C3%A9&cursor=c%2B%2F%3D HTTP/1.1",
    ]


async def test_namespaces_are_created_found_listed_and_deleted() -> None:
    body = json.dumps({"id": "0" * 32, "title": "my title"}).encode()
    listing = b'{"namespaces": [' + body + b"]}"
    seen: list[Seen] = []
    said = (
        answer(201, body),
        answer(200, body),
        answer(200, listing),
        answer(204),
        refusal(403, "forbidden", "no"),
    )
    async with fake_server(saying(*said, seen=seen)) as url, open_client(url, "t") as client:
        assert await client.create_namespace("my title") == Namespace(
            "0" * 32, "my title", created=True
        )
        assert await client.create_namespace("my title") == Namespace("0" * 32, "my title")
        assert await client.list_namespaces() == (Namespace("0" * 32, "my title"),)
        assert await client.delete_namespace("0" * 32) == Acked("")
        assert await client.create_namespace("x") == Refused(403, "forbidden", "said so")
    assert [request.line for request in seen[:4]] == [
        b"PUT /v1/my%20title HTTP/1.1",
        b"PUT /v1/my%20title HTTP/1.1",
        b"GET /v1 HTTP/1.1",
        b"DELETE /v1/" + b"0" * 32 + b"?recursive HTTP/1.1",
    ]
    assert {request.headers[b"authorization"] for request in seen} == {b"Bearer t"}


@pytest.mark.long
async def test_more_namespaces_than_the_path_cache_holds_still_work() -> None:
    seen: list[Seen] = []
    async with (
        fake_server(saying(*[answer(204)] * 1100, seen=seen)) as url,
        open_client(url) as client,
    ):
        for number in range(1100):
            await client.delete_namespace(f"n{number}")
        assert len(client._paths) == 1024
    assert seen[-1].line == b"DELETE /v1/n1099?recursive HTTP/1.1"


def cutting_first(cuts: int, said: bytes) -> Handler:
    """Return a handler that closes the first `cuts` connections after one request each, and answers
    every request on later connections.
    """
    connections = 0

    async def handler(caller: Caller) -> None:
        nonlocal connections
        connections += 1
        if connections <= cuts:
            await caller.read()
            return
        while await caller.read():
            await caller.say(said)

    return handler


async def test_read_is_repeated_only_up_to_its_limit() -> None:
    said = answer(200, b"v", HAS_VERSION)
    config = ClientConfig(reconnects=True, read_attempts_max=3)
    async with (
        fake_server(cutting_first(2, said)) as url,
        open_client(url, config=config) as client,
    ):
        assert isinstance(await client.get("n", "k"), Found)
    async with (
        fake_server(cutting_first(3, said)) as url,
        open_client(url, config=config) as client,
    ):
        with pytest.raises(Unavailable):
            await client.get("n", "k")


async def test_lost_connection_stays_closed_until_the_caller_reconnects() -> None:
    async with (
        fake_server(cutting_first(1, answer(200, b"v", HAS_VERSION))) as url,
        open_client(url) as client,
    ):
        with pytest.raises(Unavailable):
            await client.get("n", "k")
        with pytest.raises(Unavailable):
            await client.get("n", "k")
        await client.reconnect()
        assert isinstance(await client.get("n", "k"), Found)


async def test_requests_are_distributed_over_the_connections_in_turn() -> None:
    requests_per_connection: list[int] = []

    async def count(caller: Caller) -> None:
        place = len(requests_per_connection)
        requests_per_connection.append(0)
        while await caller.read():
            requests_per_connection[place] += 1
            await caller.say(answer(200, b"", HAS_VERSION))

    async with (
        fake_server(count) as url,
        open_client(url, config=ClientConfig(connections=3)) as client,
    ):
        for _ in range(9):
            await client.get("n", "k")
    assert requests_per_connection == [3, 3, 3]


async def test_simultaneous_requests_reopen_a_lost_connection_once() -> None:
    connections = 0

    async def count(caller: Caller) -> None:
        nonlocal connections
        connections += 1
        while await caller.read():
            await caller.say(answer(200, b"", HAS_VERSION))

    async with fake_server(count) as url, open_client(url, config=RECONNECTING) as client:
        client.close()
        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(client.get, "n", "k")
    assert connections == 2


async def test_client_without_reconnects_needs_the_server_at_the_start() -> None:
    async with fake_server(cut_after_reading) as url:
        pass
    with pytest.raises(Unavailable):
        async with open_client(url):
            raise AssertionError("not reached")


async def test_exception_of_the_block_is_raised_unchanged() -> None:
    async with fake_server(saying()) as url:
        with pytest.raises(KeyError) as caught:
            async with open_client(url):
                raise KeyError("mine") from OSError("cause")
        assert isinstance(caught.value.__cause__, OSError)
        with pytest.raises(ExceptionGroup) as group:
            async with open_client(url):
                raise ExceptionGroup("both", [KeyError(), ValueError()])
        assert [type(error) for error in group.value.exceptions] == [KeyError, ValueError]


async def test_cancelled_block_ends_as_cancelled() -> None:
    clients: list[OutcomeClient] = []
    async with fake_server(saying()) as url:
        with trio.CancelScope() as scope:
            async with open_client(url) as client:
                clients.append(client)
                scope.cancel()
                await trio.sleep_forever()
        assert scope.cancelled_caught
        with pytest.raises(Unavailable, match="shutting down"):
            await clients[0].get("n", "k")


def test_contradictory_settings_are_refused() -> None:
    with pytest.raises(ValueError, match="needs reconnects=True"):
        ClientConfig(read_attempts_max=2)
    with pytest.raises(ValueError, match="at least 1"):
        ClientConfig(connections=0)
