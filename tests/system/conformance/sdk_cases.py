"""Methods of Cloudflare's Python SDK and their results.

Each case is the body of a Python function. Both versions of the SDK run all cases, except those in
`OF_ONE_SDK`. The variables of a case:

    kv    `client.kv.namespaces` at one node
    far   the same at another node. Calls wait until that node has all earlier writes
    at    the ids of the account and the namespace, as arguments for the methods

`sdk_probe.py` defines the other variables.
"""

from typing import Final

from tests.system.conformance.case import Case, Groups

VALUES: Final = (
    Case(
        name="sdk-get-missing",
        behaviour="`values.get` of a missing key",
        does='return kv.values.get("nowhere", **at)',
        throws="NotFoundError 10009 get: 'key not found'",
    ),
    Case(
        name="sdk-keys-in-paths",
        behaviour="keys with slashes, spaces or other scripts, and keys that look like routes",
        does="""
            keys = ["a/b c", "キー🤓", "values"]
            store({key: key for key in keys})
            return [far.values.get(key, **at).read().decode() == key for key in keys]
        """,
        gives=[True, True, True],
        cloudflare="work like all other keys",
    ),
    Case(
        name="sdk-metadata",
        behaviour="`metadata.get`",
        does="""
            kv.bulk_update(
                **at,
                body=[
                    {"key": "tagged", "value": "v", "metadata": {"a": [1]}},
                    {"key": "bare", "value": "v"},
                ],
            )
            return [far.metadata.get("tagged", **at), far.metadata.get("bare", **at)]
        """,
        gives=[{"a": [1]}, None],
        cloudflare="the metadata, or `None`",
    ),
    Case(
        name="sdk-delete",
        behaviour="`values.delete` of an existing and of a missing key",
        does="""
            store({"gone": "v"})
            kv.values.delete("gone", **at)
            kv.values.delete("gone", **at)
            return far.values.get("gone", **at)
        """,
        throws="NotFoundError 10009 get: 'key not found'",
        cloudflare="no error, and the key does not exist",
    ),
    Case(
        name="sdk-unknown-namespace",
        behaviour="`values.get` from an unknown namespace",
        does='return kv.values.get("k", account_id=at["account_id"], namespace_id="0" * 32)',
        throws="NotFoundError 10013 get: 'namespace not found'",
    ),
)

MANY: Final = (
    Case(
        name="sdk-list",
        behaviour="`keys.list` over several pages",
        does="""
            store({f"pa +ge/{number:02}": "v" for number in range(25)})
            return [key.name for key in far.keys.list(
                **at, prefix="pa +ge/", limit=10,
            )] == [f"pa +ge/{number:02}" for number in range(25)]
        """,
        gives=True,
        cloudflare="each key once",
    ),
    Case(
        name="sdk-list-limit",
        behaviour="`keys.list` with a limit below 10",
        does="return kv.keys.list(**at, limit=1)",
        throws="BadRequestError 10028 limit argument must be at least 10",
    ),
    Case(
        name="sdk-bulk",
        behaviour="`bulk_update` with base64, metadata and one key twice; `bulk_get`",
        does="""
            kv.bulk_update(**at, body=[
                {"key": "bulk/1", "value": "old"},
                {"key": "bulk/1", "value": "new", "metadata": {"a": 1}},
                {"key": "bulk/2", "value": "djI=", "base64": True, "expiration_ttl": 120},
            ])
            keys = ["bulk/1", "bulk/2", "bulk/none"]
            found = far.bulk_get(**at, keys=keys, with_metadata=True).to_dict()["values"]
            return [
                far.bulk_get(**at, keys=keys).to_dict()["values"],
                {key: pair and [pair["value"], pair["metadata"]] for key, pair in found.items()},
            ]
        """,
        gives=[
            {"bulk/1": "new", "bulk/2": "v2", "bulk/none": None},
            {"bulk/1": ["new", {"a": 1}], "bulk/2": ["v2", None], "bulk/none": None},
        ],
        cloudflare="the last value of a key is stored; `None` for a missing key",
    ),
    Case(
        name="sdk-long-values",
        behaviour="`bulk_update`, `bulk_get` and `values.get` with values of 2 kB and 300 kB",
        does="""
            values = {"long/1": "é1" * 700, "long/2": "é2" * 100_000, "long/3": "short"}
            store(values)
            return [
                far.bulk_get(**at, keys=list(values)).to_dict()["values"] == values,
                {key: far.values.get(key, **at).read().decode() for key in values} == values,
            ]
        """,
        gives=[True, True],
        objects=("long/1", "long/2"),
        cloudflare="the values",
    ),
    Case(
        name="sdk-bulk-delete",
        behaviour="`bulk_delete`",
        does="""
            store({"many/1": "v", "many/2": "v", "many/3": "v"})
            kv.bulk_delete(**at, body=["many/1", "many/3", "many/none"])
            return [key.name for key in far.keys.list(**at, prefix="many/")]
        """,
        gives=["many/2"],
        cloudflare="deletes these keys only",
    ),
    Case(
        name="sdk-bulk-too-many",
        behaviour="`bulk_get` of 101 keys",
        does='return kv.bulk_get(**at, keys=[f"k{number}" for number in range(101)])',
        throws="BadRequestError 10029 bulk get keys: 'You can request a maximum of 100 keys'",
    ),
)

NAMESPACES: Final = (
    Case(
        name="sdk-namespace",
        behaviour="`create`, `update`, `get` and `delete` of a namespace",
        does="""
            account = {"account_id": at["account_id"]}
            made = kv.create(**account, title=title("first"))
            kv.update(made.id, **account, title=title("second"))
            names = [
                far.get(made.id, **account).title == title("second"), len(made.id),
                made.supports_url_encoding,
            ]
            kv.delete(made.id, **account)
            return [*names, made.id in [space.id for space in far.list(**account)]]
        """,
        gives=[True, 32, True, False],
        cloudflare="its id of 32 hex digits stays the same when it is renamed",
    ),
    Case(
        name="sdk-namespace-twice",
        behaviour="`create` with a title that another namespace has",
        does="""
            kv.create(account_id=at["account_id"], title=title("taken"))
            return kv.create(account_id=at["account_id"], title=title("taken"))
        """,
        throws="BadRequestError 10014 a namespace with this account ID and title already exists",
    ),
    Case(
        name="sdk-namespaces",
        behaviour="`namespaces.list` over several pages",
        does="""
            pages = kv.list(account_id=at["account_id"], per_page=1)
            return at["namespace_id"] in [space.id for space in pages]
        """,
        gives=True,
        cloudflare="all namespaces",
    ),
)

ACCOUNTS: Final = (
    Case(
        name="sdk-accounts",
        behaviour="`accounts.list` over several pages",
        does='return [account.id for account in client.accounts.list()] == [at["account_id"]]',
        gives=True,
        cloudflare="the accounts of the token",
    ),
    Case(
        name="sdk-api-key",
        behaviour="a client with `api_email` and `api_key`",
        does="""
            older = type(client)(
                api_email="a@b.example", api_key=client.api_token, base_url=client.base_url,
            )
            namespaces = older.kv.namespaces.list(account_id=at["account_id"])
            return at["namespace_id"] in [space.id for space in namespaces]
        """,
        gives=True,
        cloudflare="has access",
        kvp2p="has access if `api_key` is a token",
    ),
    Case(
        name="sdk-token",
        behaviour="`user.tokens.verify`",
        does="return client.user.tokens.verify().status",
        gives="active",
        cloudflare="`active`",
    ),
)

ONLY_5: Final = (
    Case(
        name="sdk5-namespace-fields",
        behaviour="SDK 5: `create` of a namespace with `mode` or `jurisdiction`",
        does="""
            from typing import get_type_hints
            from cloudflare.types.kv import NamespaceCreateParams
            account = {"account_id": at["account_id"]}
            found = {"schema": sorted(get_type_hints(NamespaceCreateParams))}
            for name, label in {"mode": "instant", "jurisdiction": "eu"}.items():
                made = kv.create(**account, title=title(name), **{name: label})
                found[name] = [getattr(space, name) for space in (made, kv.get(made.id, **account))]
            return found
        """,
        gives={
            "schema": ["account_id", "jurisdiction", "mode", "title"],
            "mode": ["instant", "instant"],
            "jurisdiction": ["eu", "eu"],
        },
        cloudflare="the field is returned, and decides how or where the data is kept",
        kvp2p="the field is returned, and changes nothing: every node has all data",
    ),
    Case(
        name="sdk5-list-fields",
        behaviour="SDK 5: `accounts.list` with `name`; `user.tokens.list` with `direction` and "
        "`include_expired`",
        does="""
            import datetime, time
            [account] = client.accounts.list()
            tokens = client.user.tokens
            policy = {
                "effect": "allow",
                "permission_groups": [{"id": "8b47d2786a534c08a1f94ee8f9f599ef"}],
                "resources": {f"com.cloudflare.api.account.{account.id}": "*"},
            }
            end = datetime.datetime.fromtimestamp(int(time.time()) + 3, datetime.UTC)
            made = tokens.create(name="short", policies=[policy], expires_on=end)
            time.sleep(max(0, end.timestamp() - time.time()))
            ids = lambda **query: [token.id for token in tokens.list(**query)]
            return [
                [len(list(client.accounts.list(name=name))) for name in (account.name, "other")],
                made.id in ids(),
                ids(include_expired=True, direction="desc")[0] == made.id,
            ]
        """,
        gives=[[1, 0], False, True],
        cloudflare="filters and orders the list",
    ),
    Case(
        name="sdk5-keys",
        behaviour="SDK 5: keys with `?`, `#`, `%2F`, `+` or a final slash",
        does="""
            keys = ["a?b#c", "%2F+", "trail/"]
            store({key: key for key in keys})
            return [far.values.get(key, **at).read().decode() == key for key in keys]
        """,
        gives=[True, True, True],
        cloudflare="work like all other keys",
    ),
    Case(
        name="sdk5-update",
        behaviour="SDK 5: `values.update` with metadata and a TTL",
        does=r"""
            kv.values.update(
                "binary", **at, value=b"\0\xff\r\n--" * 200, metadata={"a": 1}, expiration_ttl=120,
            )
            (listed,) = far.keys.list(**at, prefix="binary")
            return [
                list(far.values.get("binary", **at).read()), listed.metadata,
                listed.expiration > 0,
            ]
        """,
        gives=[[0, 255, 13, 10, 45, 45] * 200, {"a": 1}, True],
        objects=("binary",),
        cloudflare="the same bytes when read",
    ),
    Case(
        name="sdk5-fraction",
        behaviour=(
            "SDK 5: `values.update` with the expiration `time.time() + 3600` and the metadata "
            '`"null"`'
        ),
        does="""
            import time
            at_time = time.time() + 3600
            kv.values.update("soon", **at, value=b"v", metadata="null", expiration=at_time)
            (listed,) = far.keys.list(**at, prefix="soon")
            return [listed.expiration == int(at_time), listed.metadata]
        """,
        gives=[True, None],
        cloudflare="the fraction of the second is dropped, and the key has no metadata",
    ),
)

ONLY_4: Final = (
    Case(
        name="sdk4-update",
        behaviour="SDK 4.3.1: `values.update`, which sends value and metadata as one JSON document",
        does="""
            kv.values.update("old", **at, value="v" * 2_000, metadata='{"a":1}')
            return json.loads(far.values.get("old", **at).read())
        """,
        gives={"value": "v" * 2_000, "metadata": '{"a":1}'},
        objects=("old",),
        cloudflare="the JSON document is stored as the value",
    ),
)

SDK_GROUPS: Final[Groups] = {
    "Values": (*VALUES, *ONLY_5, *ONLY_4),
    "Many keys": MANY,
    "Namespaces": NAMESPACES,
    "Accounts and tokens": ACCOUNTS,
}
OF_ONE_SDK: Final = {"cloudflare-5": ONLY_5, "cloudflare-4": ONLY_4}
