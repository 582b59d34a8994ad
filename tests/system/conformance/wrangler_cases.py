"""Commands of `wrangler kv`, and what the last command of each case prints.

Each line of a case is one command. The last command uses a different node than the others.
`$namespace` and `$other` are ids of namespaces, and `$account` is the id of the account. The
commands find the files of `FILES` in the working directory. A text in `gives` or `throws` must
appear in the output.
"""

from typing import Final

from tests.system.conformance.case import Case, Groups

LONG: Final = "long" * 500  # `$long`; a namespace in the bucket stores it as an object
FILES: Final[dict[str, object]] = {
    "items.json": [
        {"key": "bulk/1", "value": LONG},
        {
            "key": "bulk/2",
            "value": "dHdv",
            "base64": True,
            "expiration_ttl": 120,
            "metadata": {"a": 1},
        },
    ],
    "keys.json": ["bulk/1", "bulk/2", "bulk/none"],
    "few.json": [
        {"key": f"few/{number}", "value": "v", "metadata": {"a": 1}} for number in (1, 2, 3)
    ],
    "gone.json": ["few/1", "few/none"],
}

KEYS: Final = (
    Case(
        name="wrangler-key",
        behaviour="`kv key put` and `kv key get`, with metadata",
        does="""
            kv key put "a/b c?é" "a $long value" --metadata '{"a":1}' --ttl 120 \
                --namespace-id $namespace --remote
            kv key get "a/b c?é" --text --namespace-id $namespace --remote
        """,
        gives="a $long value",
        objects=("a/b c?é",),
        cloudflare="the value",
    ),
    Case(
        name="wrangler-key-missing",
        behaviour="`kv key get` of a missing key",
        does="kv key get nowhere --text --namespace-id $namespace --remote",
        throws="404",
        cloudflare="an error with the URL, 404 and its reason phrase",
        kvp2p="an error with the URL and 404",
    ),
)

BULK: Final = (
    Case(
        name="wrangler-bulk",
        behaviour="`kv bulk put` and `kv bulk get`",
        does="""
            kv bulk put items.json --namespace-id $namespace --remote
            kv bulk get keys.json --namespace-id $namespace --remote
        """,
        gives={"bulk/1": LONG, "bulk/2": "two", "bulk/none": None},
        objects=("bulk/1",),
        cloudflare="the values as JSON",
    ),
    Case(
        name="wrangler-delete",
        behaviour="`kv bulk delete`, `kv key delete` and `kv key list`",
        does="""
            kv bulk put few.json --namespace-id $other --remote
            kv bulk delete gone.json --force --namespace-id $other --remote
            kv key delete few/2 --namespace-id $other --remote
            kv key list --prefix few/ --namespace-id $other --remote
        """,
        gives=[{"name": "few/3", "metadata": {"a": 1}}],
        cloudflare="the remaining keys as JSON",
    ),
)

NAMESPACES: Final = (
    Case(
        name="wrangler-namespace",
        behaviour="`kv namespace create`, `rename` and `delete` with a title",
        does="""
            kv namespace create first
            kv namespace rename first --new-name second
            kv namespace delete second -y
        """,
        gives="Deleted KV namespace",
        cloudflare="find the namespace without its id",
    ),
    Case(
        name="wrangler-namespace-twice",
        behaviour="`kv namespace create` with a title that another namespace has",
        does="kv namespace create wrangler",
        throws="already exists",
        cloudflare="an error with `already exists`",
    ),
)

ACCOUNTS: Final = (
    Case(
        name="wrangler-whoami",
        behaviour="`whoami`",
        does="whoami",
        gives="$account",
        cloudflare="the user of the token and its accounts",
    ),
)

WRANGLER_GROUPS: Final[Groups] = {
    "Keys": KEYS,
    "Many keys": BULK,
    "Namespaces": NAMESPACES,
    "Accounts": ACCOUNTS,
}
