"""Every method and option of a KV binding, as a Worker uses it.

Each case is the body of a JavaScript function that workerd and Miniflare run. Its variables:

    kv      the namespace, at one node
    far     the same namespace at another node. Calls wait until that node has all earlier writes
    other   the same namespace at the node of `far`, but calls do not wait
    empty   a second namespace

`probe.js` defines the other variables.

Source: the behaviour of workerd's client, and the tests of Miniflare. Miniflare also tests the
files in which it stores values. Those tests do not apply to kvp2p.
"""

from typing import Final

from tests.system.conformance.case import Case, Groups

LONG: Final = "UTF-8 encoded length of 513 exceeds key length limit of 512."
KEY_CHECKS: Final = [
    "Key name cannot be empty.",
    '"." is not allowed as a key name.',
    '".." is not allowed as a key name.',
]
NOW: Final = (
    "Please specify integer greater than the current number of seconds since the UNIX epoch."
)

GETTING: Final = (
    Case(
        name="get-types",
        behaviour="`get` as text, JSON, ArrayBuffer, stream",
        does="""
            await kv.put("types", '{"n":1}');
            const streamed = await text(await far.get("types", { type: "stream" }));
            return [
                await far.get("types"), await far.get("types", "json"),
                bytes(await far.get("types", "arrayBuffer")).length, streamed,
            ];
        """,
        gives=['{"n":1}', {"n": 1}, 7, '{"n":1}'],
        cloudflare="the value",
    ),
    Case(
        name="get-missing",
        behaviour="`get` and `getWithMetadata` of a missing key",
        does="""
            const { value, metadata } = await kv.getWithMetadata("nowhere");
            return [await kv.get("nowhere"), await kv.get("nowhere", "json"), value, metadata];
        """,
        gives=[None, None, None, None],
        cloudflare="`null`",
    ),
    Case(
        name="get-with-metadata",
        behaviour="`getWithMetadata`",
        does="""
            await kv.put("tagged", "v", { metadata: { tag: "é🤓", list: [1, null] } });
            const { value, metadata } = await far.getWithMetadata("tagged");
            return { value, metadata };
        """,
        gives={"value": "v", "metadata": {"tag": "é🤓", "list": [1, None]}},
        cloudflare="the value and its metadata",
    ),
    Case(
        name="get-cache-status",
        behaviour="`cacheStatus`",
        does="""
            await kv.put("cached", "v");
            return [
                (await far.getWithMetadata("cached")).cacheStatus,
                (await far.list({ prefix: "cached" })).cacheStatus,
            ];
        """,
        gives=["HIT", "HIT"],
        cloudflare="`HIT`, `MISS`, `REVALIDATE` or `STALE`",
        kvp2p=(
            "`HIT` if the node has the value on its disk, else `MISS`; `STALE` if it lags by more "
            "than `cacheTtl` and cannot reach the leader"
        ),
    ),
    Case(
        name="get-long-values",
        behaviour="each form of `put` and `get`, with values of 2 kB to 600 kB",
        does="""
            const keys = ["long/text", "long/tagged", "long/bytes", "long/stream"];
            const values = [700, 20000, 100000, 200000].map((n) => `"${"é1".repeat(n)}"`);
            await kv.put(keys[0], values[3]);
            await far.get(keys[0]);
            await kv.put(keys[0], values[0], { expirationTtl: 600 });
            await kv.put(keys[1], values[1], { metadata: { a: 1 } });
            await kv.put(keys[2], new TextEncoder().encode(values[2]));
            await kv.put(keys[3], chunks(values[3].slice(0, 9), values[3].slice(9)));
            const all = await far.get(keys), tagged = await far.getWithMetadata(keys, "json");
            const found = await Promise.all(keys.map(async (key, at) => [
                await other.get(key), await text(await other.get(key, "stream")),
                await text(await kv.get(key, "arrayBuffer")),
                JSON.stringify(await other.get(key, "json")),
                (await other.getWithMetadata(key)).value,
                all.get(key), JSON.stringify(tagged.get(key).value),
            ].every((value) => value === values[at])));
            return [
                found, tagged.get(keys[1]).metadata, (await kv.getWithMetadata(keys[1])).metadata,
            ];
        """,
        gives=[[True] * 4, {"a": 1}, {"a": 1}],
        objects=("long/text", "long/tagged", "long/bytes", "long/stream"),
        cloudflare="the values",
    ),
    Case(
        name="get-cache-ttl",
        behaviour="`cacheTtl` of 30 or more",
        does="""
            await kv.put("fresh", "v");
            return [
                await far.get("fresh", { cacheTtl: 30 }), await far.get("fresh", { cacheTtl: 60 }),
            ];
        """,
        gives=["v", "v"],
        cloudflare="a value that is at most `cacheTtl` seconds old",
        kvp2p=(
            "the value on this node; the leader's value if this node lags by more than `cacheTtl`"
        ),
    ),
    Case(
        name="get-cache-ttl-low",
        behaviour="`cacheTtl` below 30",
        does='return kv.get("k", { cacheTtl: 10 });',
        throws="KV GET failed: 400 Invalid cache_ttl of 10. Cache TTL must be at least 30.",
    ),
    Case(
        name="get-cache-ttl-none",
        behaviour="`cacheTtl` that is not a number",
        does='return kv.get("k", { cacheTtl: "soon" });',
        throws="KV GET failed: 400 Invalid cache_ttl of 0. Cache TTL must be at least 30.",
    ),
    Case(
        name="get-bad-key",
        behaviour='the keys `""`, `.` and `..`',
        does='return Promise.all(["", ".", ".."].map((key) => errorOf(kv.get(key))));',
        gives=KEY_CHECKS,
        cloudflare="an error from the client itself",
    ),
    Case(
        name="get-long-key",
        behaviour="a key of 513 bytes",
        does='return kv.get("x".repeat(513));',
        throws=f"KV GET failed: 414 {LONG}",
    ),
    Case(
        name="get-expired",
        behaviour="reads of an expired key",
        does="""
            await until(async () => (await other.get("expired")) === null);
            return [
                await kv.get("expired"), await far.get("expired"), await kv.get(["expired"]),
                names(await far.list({ prefix: "expired" })),
            ];
        """,
        gives=[None, None, {"expired": None}, []],
        cloudflare="nothing, whatever `cacheTtl` is",
    ),
)

BULK: Final = (
    Case(
        name="bulk-get",
        behaviour="`get` of many keys",
        does="""
            await kv.put("many/1", "one");
            await far.get("many/1");
            return other.get(["many/1", "many/none"]);
        """,
        gives={"many/1": "one", "many/none": None},
        cloudflare="a `Map` with `null` for each missing key",
    ),
    Case(
        name="bulk-json",
        behaviour='`get` of many keys with and without `type: "json"`',
        does="""
            await kv.put("many/json", '{"n":[1]}');
            return [
                await kv.get(["many/json"]), await kv.get(["many/json"], "json"),
                await kv.get(["many/json"], { type: "json", cacheTtl: 60 }),
            ];
        """,
        gives=[{"many/json": '{"n":[1]}'}, {"many/json": {"n": [1]}}, {"many/json": {"n": [1]}}],
        cloudflare="parsed JSON with it, text without",
    ),
    Case(
        name="bulk-metadata",
        behaviour="`getWithMetadata` of many keys",
        does="""
            await kv.put("many/number", "a", { metadata: 7 });
            await kv.put("many/string", "b", { metadata: "plain" });
            await kv.put("many/bare", "c");
            await kv.put("many/empty", "", { metadata: { e: 1 } });
            return kv.getWithMetadata([
                "many/number", "many/string", "many/bare", "many/empty", "many/none",
            ]);
        """,
        gives={
            "many/number": {"value": "a", "metadata": 7},
            "many/string": {"value": "b", "metadata": "plain"},
            "many/bare": {"value": "c", "metadata": None},
            "many/empty": {"value": "", "metadata": {"e": 1}},
            "many/none": None,
        },
        cloudflare="the value and metadata of each key, `null` for a missing key",
    ),
    Case(
        name="bulk-falsy",
        behaviour="`get` of many keys whose JSON values are `0` and `false`",
        does="""
            await kv.put("many/0", "0", { metadata: 0 });
            await kv.put("many/false", "false", { metadata: false });
            return kv.getWithMetadata(["many/0", "many/false"], "json");
        """,
        gives={
            "many/0": {"value": 0, "metadata": 0},
            "many/false": {"value": False, "metadata": False},
        },
        cloudflare="`0` and `false`, not `null`",
    ),
    Case(
        name="bulk-no-json",
        behaviour="`get` of many keys as JSON when one value is not JSON",
        does="""
            await kv.put("many/json", "{}");
            await kv.put("many/text", "text");
            return kv.get(["many/json", "many/text"], "json");
        """,
        throws=(
            "KV GET_BULK failed: 400 At least one of the requested keys corresponds to a "
            "non-json value"
        ),
    ),
    Case(
        name="bulk-decoding",
        behaviour=(
            "`get` of many keys as JSON, with a byte order mark, invalid UTF-8 in strings, or "
            "1 500 levels of nesting"
        ),
        does="""
            await kv.put("many/mark", new Uint8Array([0xef, 0xbb, 0xbf, 0x31]));
            await kv.put("many/invalid", new Uint8Array([0x22, 0xff, 0x22]));
            await kv.put("many/deep", "[".repeat(1500) + "]".repeat(1500));
            const found = await kv.get(["many/mark", "many/invalid", "many/deep"], "json");
            const texts = await kv.get(["many/mark", "many/invalid"]);
            let levels = 0;
            for (let level = found.get("many/deep"); level; level = level[0]) levels++;
            return [found.get("many/mark"), found.get("many/invalid"), levels, texts];
        """,
        gives=[1, "\ufffd", 1_500, {"many/mark": "1", "many/invalid": '"\ufffd"'}],
        cloudflare="parsed JSON, with `U+FFFD` for invalid bytes and without the mark",
    ),
    Case(
        name="bulk-too-many",
        behaviour="`get` of 101 keys",
        does="return kv.get(Array.from({ length: 101 }, (_, number) => `k${number}`));",
        throws="KV GET_BULK failed: 400 You can request a maximum of 100 keys",
    ),
    Case(
        name="bulk-none",
        behaviour="`get` of an empty list of keys",
        does="return kv.get([]);",
        throws="KV GET_BULK failed: 400 You must request a minimum of 1 key",
    ),
    Case(
        name="bulk-type",
        behaviour="`get` of many keys with another `type`",
        does='return kv.get(["k"], { type: "invalid" });',
        throws='KV GET_BULK failed: 400 "invalid" is not a valid type. Use "json" or "text"',
    ),
    Case(
        name="bulk-too-large",
        behaviour="`get` of many keys whose values exceed 25 MiB together",
        does="""
            const half = new Uint8Array(13 * 1024 * 1024);
            await kv.put("large/1", half);
            await kv.put("large/2", half);
            return errorOf(kv.get(["large/1", "large/2"])).finally(() => Promise.all([
                kv.delete("large/1"), kv.delete("large/2"),
            ]));
        """,
        gives="KV GET_BULK failed: 413 Total size of request exceeds the limit of 25MB",
        cloudflare="`KV GET_BULK failed: 413 Total size of request exceeds the limit of 25MB`",
    ),
    Case(
        name="bulk-number",
        behaviour="`get` of many keys when one is a whole number, such as `123`",
        does="""
            await kv.put("123", "v");
            return [await kv.get("123"), await kv.get(["123", "none"])];
        """,
        gives=["v", {"none": None}],
        cloudflare="the `Map` lacks that key (a fault of workerd)",
    ),
)

PUTTING: Final = (
    Case(
        name="put-binary",
        behaviour="`put` of bytes",
        does="""
            await kv.put("binary", new Uint8Array([0, 127, 128, 254, 255]));
            return bytes(await far.get("binary", "arrayBuffer"));
        """,
        gives=[0, 127, 128, 254, 255],
        cloudflare="the same bytes when read",
    ),
    Case(
        name="put-stream",
        behaviour="`put` of a stream, with and without a known length",
        does="""
            await kv.put("known", new Response("all at once").body);
            await kv.put("unknown", chunks("part ", "by ", "part"));
            return [await far.get("known"), await text(await far.get("unknown", "stream"))];
        """,
        gives=["all at once", "part by part"],
        cloudflare="the whole value is stored",
    ),
    Case(
        name="put-empty",
        behaviour="`put` of an empty value",
        does="""
            await kv.put("nothing", "");
            return [await far.get("nothing"), await far.get("nowhere")];
        """,
        gives=["", None],
        cloudflare="the key exists, with an empty value",
    ),
    Case(
        name="put-again",
        behaviour="a second `put` to a key",
        does="""
            await kv.put("again", "old", { metadata: { old: true }, expirationTtl: 600 });
            await kv.put("again", "new");
            const { value, metadata } = await far.getWithMetadata("again");
            return [value, metadata, (await far.list({ prefix: "again" })).keys];
        """,
        gives=["new", None, [{"name": "again"}]],
        cloudflare="replaces the value, the metadata and the expiration",
    ),
    Case(
        name="put-often",
        behaviour="many writes to one key within a second",
        does="""
            for (let number = 1; number <= 10; number++) await kv.put("often", `${number}`);
            return far.get("often");
        """,
        gives="10",
        cloudflare=(
            "the first is stored, the others fail with `KV PUT failed: 429 Too Many Requests`"
        ),
        kvp2p="all are stored, unless `key_write_interval_ms` is set",
    ),
    Case(
        name="put-keys",
        behaviour=(
            "keys with slashes, spaces, dots, `%2F`, `+`, control characters or other scripts, "
            "and keys that look like routes"
        ),
        does=r"""
            const keys = [
                "a/b c?é#+", "./x", "../x", "a//b", "/lead", "trail/", "%2F", "a+b,c", "\0\n",
                "キー🤓", "bulk/get", "v1", "healthz", "proxy/a/b",
            ];
            for (const key of keys) await kv.put(key, key);
            const read = [];
            for (const key of keys) read.push((await far.get(key)) === key);
            for (const key of keys) await kv.delete(key);
            for (const key of keys) read.push((await kv.get(key)) === null);
            return read.every((value) => value);
        """,
        gives=True,
        cloudflare="work like all other keys",
    ),
    Case(
        name="put-case",
        behaviour="`key` and `KEY`",
        does="""
            await kv.put("key", "lower");
            await kv.put("KEY", "upper");
            return [await far.get("key"), await far.get("KEY")];
        """,
        gives=["lower", "upper"],
        cloudflare="are two different keys",
    ),
    Case(
        name="put-bad-key",
        behaviour=(
            '`put` to the keys `""`, `.` and `..`, to a key of 513 bytes, and to a key that is '
            "not valid Unicode"
        ),
        does=(
            r'return Promise.all(["", ".", "..", "x".repeat(513), "\ud800"].map((key) => '
            r'errorOf(kv.put(key, "v"))));'
        ),
        gives=[
            *KEY_CHECKS,
            f"KV PUT failed: 414 {LONG}",
            "KV PUT failed: 400 Could not URL-decode key name",
        ],
        cloudflare=(
            f"an error from the client itself; `414 {LONG}`; `400 Could not URL-decode key name`"
        ),
    ),
    Case(
        name="put-expiration",
        behaviour="`put` with `expiration` and `expirationTtl`",
        does="""
            const at = now() + 3600;
            await kv.put("until", "v", { expiration: at, metadata: { a: 1 } });
            await kv.put("for", "v", { expirationTtl: 3600, expiration: 1 });
            const [until_] = (await far.list({ prefix: "until" })).keys;
            const [for_] = (await far.list({ prefix: "for" })).keys;
            return [
                until_.expiration === at, until_.metadata, Math.abs(for_.expiration - at) < 60,
                await far.get("until"),
            ];
        """,
        gives=[True, {"a": 1}, True, "v"],
        cloudflare="the key expires; `expirationTtl` wins; `list` shows the time in seconds",
    ),
    Case(
        name="put-ttl-none",
        behaviour="`expirationTtl` that is 0 or not a number",
        does=(
            'return [await errorOf(kv.put("k", "v", { expirationTtl: 0 })), await '
            'errorOf(kv.put("k", "v", { expirationTtl: "nan" }))];'
        ),
        gives=[
            "KV PUT failed: 400 Invalid expiration_ttl of 0. Please specify integer greater than 0."
        ]
        * 2,
        cloudflare=(
            "`KV PUT failed: 400 Invalid expiration_ttl of 0. Please specify integer greater "
            "than 0.`"
        ),
    ),
    Case(
        name="put-ttl-low",
        behaviour="`expirationTtl` below 60",
        does='return kv.put("k", "v", { expirationTtl: 30 });',
        throws=(
            "KV PUT failed: 400 Invalid expiration_ttl of 30. Expiration TTL must be at least 60."
        ),
    ),
    Case(
        name="put-expiration-past",
        behaviour="`expiration` that is in the past or not a number",
        does=(
            'return [await errorOf(kv.put("k", "v", { expiration: 1000 })), await '
            'errorOf(kv.put("k", "v", { expiration: "nan" }))];'
        ),
        gives=[f"KV PUT failed: 400 Invalid expiration of {at}. {NOW}" for at in (1000, 0)],
        cloudflare=f"`KV PUT failed: 400 Invalid expiration of 1000. {NOW}`",
    ),
    Case(
        name="put-expiration-soon",
        behaviour="`expiration` less than a minute ahead",
        does="""
            const at = now() + 30;
            return (await errorOf(kv.put("k", "v", { expiration: at }))).replace(at, "AT");
        """,
        gives=(
            "KV PUT failed: 400 Invalid expiration of AT. Expiration times must be at least 60 "
            "seconds in the future."
        ),
        cloudflare=(
            "`KV PUT failed: 400 Invalid expiration of …. Expiration times must be at least 60 "
            "seconds in the future.`"
        ),
    ),
    Case(
        name="put-metadata-large",
        behaviour="metadata of 1 025 bytes as JSON (1 024 are stored)",
        does="""
            await kv.put("k", "v", { metadata: "x".repeat(1022) });
            return kv.put("k", "v", { metadata: "x".repeat(1023) });
        """,
        throws="KV PUT failed: 413 Metadata length of 1025 exceeds limit of 1024.",
    ),
    Case(
        name="put-too-large",
        behaviour="`put` of a stream of 25 MiB and one byte (25 MiB are stored)",
        does="""
            const part = () => new Uint8Array(5 * 1024 * 1024);
            const most = [part(), part(), part(), part(), part()];
            const said = await errorOf(kv.put(
                "largest", chunks(...most.map(part), new Uint8Array(1)),
            ));
            await kv.put("largest", chunks(...most));
            const { byteLength } = await kv.get("largest", "arrayBuffer");
            await kv.delete("largest");
            return [said, byteLength];
        """,
        gives=[
            "KV PUT failed: 413 Value length of 26214401 exceeds limit of 26214400.",
            26_214_400,
        ],
        cloudflare="`KV PUT failed: 413 Value length of 26214401 exceeds limit of 26214400.`",
    ),
)

DELETING: Final = (
    Case(
        name="delete",
        behaviour="`delete` of an existing and of a missing key",
        does="""
            await kv.put("a+b,c", "v");
            await kv.delete("a+b,c");
            await kv.delete("a+b,c");
            return far.get("a+b,c");
        """,
        gives=None,
        cloudflare="no error, and the key does not exist",
    ),
    Case(
        name="delete-bad-key",
        behaviour='`delete` of the keys `""`, `.` and `..`, and of a key of 513 bytes',
        does=(
            'return Promise.all(["", ".", "..", "x".repeat(513)].map((key) => '
            "errorOf(kv.delete(key))));"
        ),
        gives=[*KEY_CHECKS, f"KV DELETE failed: 414 {LONG}"],
        cloudflare=f"an error from the client itself; `414 {LONG}`",
    ),
    Case(
        name="delete-bulk",
        behaviour="`deleteBulk`, which workerd offers only with an experimental flag",
        does="return typeof kv.deleteBulk;",
        gives="undefined",
        cloudflare="deletes many keys, over a protocol of its own",
        kvp2p="not available; use the bulk delete of the REST API",
    ),
)

LISTING: Final = (
    Case(
        name="list-order",
        behaviour="the order of `list`",
        does="""
            for (const name of ["b", "a", ", ", "!", "é", "B"]) await kv.put(`order/${name}`, "v");
            return names(await far.list({ prefix: "order/" }));
        """,
        gives=[f"order/{name}" for name in ("!", ", ", "B", "a", "b", "é")],
        cloudflare="by the UTF-8 bytes of the keys",
    ),
    Case(
        name="list-empty",
        behaviour="`list` of an empty namespace, or with a prefix that no key has",
        does="""
            const { cacheStatus: _, ...whole } = await empty.list();
            const { cacheStatus: __, ...none } = await kv.list({ prefix: "none/" });
            return [whole, none];
        """,
        gives=[{"keys": [], "list_complete": True}] * 2,
        cloudflare="an empty, complete list without a cursor",
    ),
    Case(
        name="list-prefix",
        behaviour="`list` with `\\`, `_`, `%`, `*`, `+`, a space or capitals in the prefix",
        does=r"""
            for (const name of ["a_1", "ab1", "a%1", "a\\1", "a*1", "A_1", "a 1", "a+1", "a+2"])
                await kv.put(`prefix/${name}`, "v");
            const found = [];
            for (const start of ["a_", "a%", "a\\", "a*", "A", "a ", "a+"])
                found.push(names(await far.list({ prefix: `prefix/${start}` })).length);
            return found;
        """,
        gives=[1, 1, 1, 1, 1, 1, 2],
        cloudflare="each character matches only itself",
    ),
    Case(
        name="list-long-prefix",
        behaviour="`list` with a prefix of 513 bytes (512 are allowed)",
        does="""
            await kv.put("x".repeat(512), "v");
            return [
                names(await far.list({ prefix: "x".repeat(512) })).length,
                await errorOf(kv.list({ prefix: "x".repeat(513) })),
            ];
        """,
        gives=[1, f"KV GET failed: 414 {LONG}"],
        cloudflare=f"`KV GET failed: 414 {LONG}`",
    ),
    Case(
        name="list-details",
        behaviour="metadata and expiration in `list`",
        does="""
            const expiration = now() + 3600;
            await kv.put("details/1", "v", { expiration });
            await kv.put("details/2", "v", { metadata: "plain" });
            await kv.put("details/3", "v", { expiration, metadata: { a: 1 } });
            const { keys } = await far.list({ prefix: "details/" });
            return keys.map((key) => [
                key.name, key.expiration === expiration, key.metadata ?? null,
            ]);
        """,
        gives=[
            ["details/1", True, None],
            ["details/2", False, "plain"],
            ["details/3", True, {"a": 1}],
        ],
        cloudflare="present for the keys that have them",
    ),
    Case(
        name="list-pages",
        behaviour="`list` in pages of different lengths, with a prefix",
        does="""
            for (const name of ["1", "2", "3", "4"]) await kv.put(`pages/${name}`, "v");
            const first = await far.list({ prefix: "pages/", limit: 1 });
            const second = await far.list({ prefix: "pages/", limit: 2, cursor: first.cursor });
            const last = await far.list({ prefix: "pages/", limit: 1, cursor: second.cursor });
            return [
                first, second, last,
            ].map((page) => [names(page), page.list_complete, "cursor" in page]);
        """,
        gives=[
            [["pages/1"], False, True],
            [["pages/2", "pages/3"], False, True],
            [["pages/4"], True, False],
        ],
        cloudflare="each key once; the last page has no cursor",
    ),
    Case(
        name="list-growing",
        behaviour="keys that are written between two pages of `list`",
        does="""
            for (const name of ["2", "4", "5", "6"]) await kv.put(`growing/${name}`, "v");
            await kv.delete("growing/5");
            const first = await far.list({ prefix: "growing/", limit: 2 });
            for (const name of ["1", "5"]) await kv.put(`growing/${name}`, "v");
            return names(await far.list({ prefix: "growing/", cursor: first.cursor }));
        """,
        gives=["growing/5", "growing/6"],
        cloudflare="appear if they sort after the last page",
    ),
    Case(
        name="list-limit",
        behaviour="`list` with a limit of 1 001",
        does="return kv.list({ limit: 1001 });",
        throws=(
            "KV GET failed: 400 Invalid key_count_limit of 1001. Please specify an integer less "
            "than 1000."
        ),
    ),
    Case(
        name="list-no-limit",
        behaviour="`list` with a limit of 0 or less, or with an empty cursor",
        does="""
            await kv.put("unlimited", "v");
            return [
                names(await kv.list({ prefix: "unlimited", limit: 0 })),
                names(await kv.list({ prefix: "unlimited", limit: -1, cursor: "" })),
            ];
        """,
        gives=[["unlimited"], ["unlimited"]],
        cloudflare="up to 1 000 keys from the beginning",
    ),
    Case(
        name="list-bad-cursor",
        behaviour="`list` with an invalid cursor",
        does='return kv.list({ cursor: "none" });',
        throws="KV GET failed: 400 Invalid cursor",
    ),
)

SEEING: Final = (
    Case(
        name="see-own",
        behaviour="a read after a write at the same place",
        does="""
            for (let number = 0; number < 20; number++) {
                await kv.put("own", `${number}`);
                if ((await kv.get("own")) !== `${number}`) return number;
            }
            return "always";
        """,
        gives="always",
        cloudflare="usually returns the new value",
        kvp2p="always returns the new value",
    ),
    Case(
        name="see-elsewhere",
        behaviour="a read at another place that has just found the key missing",
        does="""
            await kv.delete("elsewhere");
            await until(async () => (await other.get("elsewhere")) === null);
            await kv.put("elsewhere", "v");
            return until(async () => (await other.get("elsewhere")) === "v");
        """,
        gives=True,
        cloudflare="returns a new value after up to a minute or more",
        kvp2p="returns a new value after milliseconds",
    ),
)

BINDING_GROUPS: Final[Groups] = {
    "Reading": GETTING,
    "Reading many keys": BULK,
    "Writing": PUTTING,
    "Deleting": DELETING,
    "Listing": LISTING,
    "When a read returns a new value": SEEING,
}
