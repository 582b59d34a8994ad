"""Each kind of breaking change is found, and named. Additions are not."""

import json
from collections.abc import Callable
from dataclasses import replace
from inspect import Parameter, Signature, signature
from typing import Annotated, Any, Literal

import msgspec
import pytest

from kvp2p import Client
from kvp2p.cli.command_table import COMMANDS
from kvp2p.cli.commands import local_node
from kvp2p.cli.parameters import Argument, Option
from kvp2p.core.formats import ArrayStruct, MapStruct, between
from kvp2p.http.api.metrics import METRIC_HELP
from kvp2p.http.api.openapi import openapi_json
from kvp2p.runtime import config
from kvp2p.schema.error_statuses import ERROR_STATUSES
from kvp2p.tools import failures
from tests.interface import declared
from tests.interface.facts import Facts, breaks
from tests.interface.formats import add_format
from tests.interface.python_names import python
from tests.interface.real_output import Recorder
from tests.interface.typescript import DECLARATIONS, javascript

Patch = pytest.MonkeyPatch
GONE = "was removed or renamed"


def assert_found(before: Facts, after: Facts, expected: str | None) -> None:
    """Check that a break ends with the expected text, or with None, that there is no break."""
    faults = list(breaks(json.loads(before.text()), after))
    assert before != after
    if expected is None:
        assert faults == []
    else:
        assert any(fault.endswith(expected) for fault in faults), faults


def command_with(**parameters: tuple[Any, ...]) -> Callable[[Patch], None]:
    """Give `kvp2p deploy` these parameters: each is a type, a mark, and maybe a default."""

    def plant(patch: Patch) -> None:
        listed = [
            Parameter(
                name,
                Parameter.KEYWORD_ONLY,
                annotation=Annotated[kind, mark],
                default=default[0] if default else Parameter.empty,
            )
            for name, (kind, mark, *default) in parameters.items()
        ]
        patch.setattr(local_node.deploy, "__signature__", Signature(listed), raising=False)

    return plant


SIZE = (int, Option(help="", max=9, envvar="SIZE"), 1)


@pytest.mark.parametrize(
    ("after", "expected"),
    [
        ({"length": SIZE}, f"kvp2p deploy > --size: {GONE}"),
        ({"size": (*SIZE[:2], 2)}, "default was 1, and is now 2"),
        ({"size": SIZE[:2]}, "--size: is now required"),
        ({"size": (int, Option(help="", max=8), 1)}, "maximum was 9, and is now 8"),
        ({"size": (int, Option(help="", min=0), 1)}, "now demands minimum 0"),
        ({"size": (int, Option(help=""), 1)}, "variable was SIZE, and is now None"),
        ({"size": (bool, SIZE[1], False)}, "takes was a value, and is now nothing"),
        ({"size": SIZE, "file": (str, Argument(help=""))}, "argument 1: is new, and required"),
        ({"size": SIZE, "file": (str, Argument(help=""), "")}, None),
        ({"size": (int, Option(help="", max=10, envvar="SIZE"), 1)}, None),
    ],
)
def test_change_of_an_option_is_judged(
    monkeypatch: Patch, after: dict[str, tuple[Any, ...]], expected: str | None
) -> None:
    command_with(size=SIZE)(monkeypatch)
    before = declared.commands()
    command_with(**after)(monkeypatch)
    assert_found(before, declared.commands(), expected)


def narrow_settings(patch: Patch) -> None:
    require = config._require_range
    patch.setattr(
        config,
        "_require_range",
        lambda name, value, least, most: require(
            name, value, least, 8 if name == "gateways" else most
        ),
    )


def changed_error(**changes: Any) -> Callable[[Patch], None]:
    error = replace(ERROR_STATUSES["no_leader"], **changes)
    return lambda patch: patch.setitem(ERROR_STATUSES, "no_leader", error)


@pytest.mark.long
@pytest.mark.parametrize(
    ("part", "plant", "expected"),
    [
        (
            declared.commands,
            lambda patch: patch.setattr("kvp2p.cli.main.COMMANDS", {"get": COMMANDS["get"]}),
            f"kvp2p undo: {GONE}",
        ),
        (
            declared.commands,
            lambda patch: patch.setattr(failures, "REFUSED", 9),
            "exit code REFUSED: number was 3, and is now 9",
        ),
        (declared.errors, changed_error(status=500), "status was 503, and is now 500"),
        (declared.settings, narrow_settings, "gateways: maximum was 64, and is now 8"),
        (
            declared.settings,
            lambda patch: patch.setattr(config, "PLAIN_HTTP", ("loopback", "never")),
            "[http] plain_http: no longer has ['always']",
        ),
        (
            declared.settings,
            lambda patch: patch.setitem(config.NodeConfig.__init__.__kwdefaults__, "gateways", 3),
            "gateways: default was 2, and is now 3",
        ),
        (
            declared.monitoring,
            lambda patch: patch.setattr(declared, "METRIC_HELP", {"kvp2p_new": ""}),
            f"metric kvp2p_node_term: {GONE}",
        ),
        (
            declared.monitoring,
            lambda patch: patch.setattr(declared, "METRIC_HELP", {**METRIC_HELP, "kvp2p_new": ""}),
            None,
        ),
    ],
)
def test_change_of_a_table_is_judged(
    monkeypatch: Patch,
    part: Callable[[], Facts],
    plant: Callable[[Patch], None],
    expected: str | None,
) -> None:
    before = part()
    plant(monkeypatch)
    assert_found(before, part(), expected)


@pytest.mark.long
@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ('"/wait"', '"/await"', f"GET /wait: {GONE}"),
        ('"name":"recursive"', '"name":"force"', f"query recursive: {GONE}"),
        ('"name":"KV-Wait"', '"name":"KV-Wait","required":true', "KV-Wait: is now required"),
        ('"KV-Lag":', '"KV-Delay":', f"status 200 > header KV-Lag: {GONE}"),
        ('"207":', '"208":', f"status 207: {GONE}"),
        ('"put_value"', '"put"', "id was put_value, and is now put"),
        ('"security":[]', '"security":[{"token":[]}]', "now demands accepts ['token']"),
        ('"list_complete":{', '"done":{', f"response KeyPage > list_complete: {GONE}"),
        ('"term":{"type":"integer"', '"term":{"type":"string"', "may now return ['string']"),
        ('"required":["keys"]', '"required":[]', "keys: always was True, and is now None"),
        ('"no_leader",', "", "code: no longer has ['no_leader']"),
        ('"all","majority"', '"majority"', "no longer accepts ['all']"),
        ('"maximum":1000,', '"maximum":999,', "maximum was 1000, and is now 999"),
        ('"default":1,', '"default":2,', "uses: default was 1, and is now 2"),
        ('"maximum":1000,', '"maximum":2000,', None),
        ('"no_leader",', '"no_leader","queue_full",', None),
        ('"list_complete":{', '"queued":{"type":"integer"},"list_complete":{', None),
        ('"207":', '"203":{},"207":', None),
    ],
)
def test_change_of_the_http_api_is_judged(old: str, new: str, expected: str | None) -> None:
    changed = json.loads(openapi_json().decode().replace(old, new))
    assert_found(declared.http(), declared.http(changed), expected)


@pytest.mark.long
@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("  getMany(", "  getAll(", f"class Client > getMany: {GONE}"),
        ("ifVersion?:", "ifMatch?:", f"option Condition > ifVersion: {GONE}"),
        ("retrySeconds?:", "retrySeconds:", "retrySeconds: is now required"),
        ("url: string | string[]", "url: string[]", "url: no longer accepts ['string']"),
        ("Promise<number>", "Promise<bigint>", "may now return ['bigint']"),
        ('"majority" | "all"', '"majority"', "no longer has ['all']"),
        ("close()", "close(force: boolean)", "parameter 1: is new, and required"),
        ("close()", "close(force?: boolean)", None),
        ('| { type: "ready" }', '| { type: "ready" } | { type: "new"; id: string }', None),
    ],
)
def test_change_of_the_javascript_client_is_judged(
    old: str, new: str, expected: str | None
) -> None:
    assert_found(javascript(), javascript(DECLARATIONS.read_text().replace(old, new)), expected)


@pytest.fixture(scope="module")
def python_before() -> Facts:
    return python()


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "changes", "expected"),
    [
        ("key", {"name": "name"}, f"kvp2p.Client > get > key: {GONE}"),
        ("key", {"annotation": bytes}, "key: no longer accepts ['str']"),
        ("key", {"kind": Parameter.KEYWORD_ONLY}, "position was 2, and is now None"),
        ("linearizable", {"annotation": Literal[True]}, "now demands choices [True]"),
        ("linearizable", {"default": True}, "default was False, and is now True"),
        ("result", {"return_annotation": str | None}, "may now return ['str']"),
        ("key", {"annotation": str | bytes}, None),
    ],
)
def test_change_of_a_python_method_is_judged(
    python_before: Facts,
    monkeypatch: Patch,
    name: str,
    changes: dict[str, Any],
    expected: str | None,
) -> None:
    old = signature(Client.get)
    parameters = [
        each.replace(**changes) if each.name == name else each for each in old.parameters.values()
    ]
    new = old.replace(**changes) if name == "result" else old.replace(parameters=parameters)
    monkeypatch.setattr(Client.get, "__signature__", new)
    assert_found(python_before, python(), expected)


@pytest.mark.parametrize(
    ("after", "expected"),
    [
        ({"keys": [{"key": "a"}]}, f"list > keys > each > name: {GONE}"),
        ({"keys": [{"name": 1}]}, "name: returned ['string'], and may now return ['integer']"),
        ({"keys": {"name": "a"}}, "may now return ['object']"),
        ({"keys": [{"name": "a", "size": 1}]}, None),
    ],
)
def test_change_of_the_json_of_a_command_is_judged(after: object, expected: str | None) -> None:
    old, new = Recorder(), Recorder()
    old.add({"keys": [{"name": "a"}]}, "list")
    new.add(after, "list")
    assert_found(old.facts, new.facts, expected)


def shape(base: type, *fields: Any, **options: Any) -> Facts:
    facts = Facts()
    add_format(facts, msgspec.defstruct("Any", fields, bases=(base,), **options), "format")
    return facts


TERM = ("term", Annotated[int, between(0, 9)])
NAME = ("name", str)


@pytest.mark.parametrize(
    ("base", "fields", "tag", "expected"),
    [
        (ArrayStruct, (TERM, NAME), 2, f"format with tag 1: {GONE}"),
        (ArrayStruct, (NAME, TERM), 1, "item 0: no longer accepts ['int']"),
        (ArrayStruct, (TERM, NAME, ("more", int, 0)), 1, "fields was 2, and is now 3"),
        (ArrayStruct, (("term", int), NAME), 1, "int limit was ge=0 le=9, and is now none"),
        (MapStruct, (TERM, ("title", str)), 1, f"> name: {GONE}"),
        (MapStruct, (TERM, NAME, ("more", int)), 1, "more: is new, and required"),
        (MapStruct, (TERM, NAME, ("more", int, 0)), 1, None),
    ],
)
def test_change_of_a_format_is_judged(
    base: type, fields: tuple[Any, ...], tag: int, expected: str | None
) -> None:
    assert_found(shape(base, TERM, NAME, tag=1), shape(base, *fields, tag=tag), expected)
