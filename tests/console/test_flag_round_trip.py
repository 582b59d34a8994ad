"""Random flags go through the editor's draft in Chromium, and the node's evaluator judges them."""

import json
import operator
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from playwright.sync_api import Browser, Page

from kvp2p.core.flags import parse_flag
from kvp2p.http.gateway.flags.evaluation import Flag
from kvp2p.http.gateway.flags.rule_values import value_of
from scripts.programs.cluster.cluster import Cluster
from tests.core.data.samples import flag

pytestmark = pytest.mark.long

NAMES = ["2", "1", "on", "__proto__"]  # JavaScript would reorder or lose these fields
USERS = [{"targetingKey": f"user-{number}"} for number in range(300)]
ODD_TEXTS = ["Berlin", "a, b", '"', '"a"', " a", "", "a\nb", "\\", "5", "😀", "1.2.0", "v2"]

texts = st.sampled_from(ODD_TEXTS) | st.text('a ,"\\\n\xa0', max_size=4)
numbers = st.sampled_from([0, 5, -1, 2.0, 0.5, 1e21, 2**53 - 1])
constants = texts | numbers | st.booleans() | st.none()
variables = st.sampled_from([{"var": name} for name in ("a", "b", "c.d", " a", ["a", 5], "")])
names = st.sampled_from(NAMES)
contexts = st.fixed_dictionaries(
    {},
    optional={"targetingKey": texts, "a": constants, "b": constants | st.lists(texts, max_size=2)},
)


def operation(words: str, *arguments: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    return st.builds(
        lambda name, *rest: {name: [*rest]}, st.sampled_from(words.split()), *arguments
    )


def with_list(words: str, lists: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    return st.builds(lambda name, inner: {name: inner}, st.sampled_from(words.split()), lists)


conditions = st.recursive(
    operation("== != === !== < <= > >= starts_with ends_with", variables, constants)
    | operation("in", variables, st.lists(texts) | st.lists(numbers) | st.lists(constants))
    | operation("in ==", constants, variables)
    | operation("sem_ver", variables, st.sampled_from(["=", ">=", "^"]), texts)
    | variables,
    lambda inner: (
        with_list("and or", st.lists(inner, min_size=1, max_size=3))
        | with_list("! !!", inner)
        | operation("!", inner)
    ),
    max_leaves=4,
)
weights = st.integers(0, 100) | st.integers(0, 2**28)
splits = with_list(
    "fractional",
    st.builds(
        operator.add,
        st.lists(
            variables | operation("cat", st.just({"var": "$flagd.flagKey"}), variables), max_size=1
        ),
        st.lists(st.tuples(names, weights) | st.tuples(names), min_size=1, max_size=4),
    ),
)
results = names | splits | st.none() | operation("cat", names)


def chains(last: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    def chain(rules: list[Any], rest: list[Any]) -> Any:
        return {"if": [*(part for rule in rules for part in rule), *rest]}

    rules = st.lists(st.tuples(conditions, results), min_size=1, max_size=3)
    return st.builds(chain, rules, st.lists(last, max_size=1))


values = st.sampled_from([texts, numbers | st.just(2**70), st.booleans(), st.lists(numbers)])
flags = st.fixed_dictionaries(
    {
        "variants": values.flatmap(lambda kind: st.fixed_dictionaries(dict.fromkeys(NAMES, kind))),
        "state": st.just("ENABLED"),
        "targeting": chains(results | chains(results)) | splits | conditions,
    },
    optional={"defaultVariant": names | st.none(), "metadata": st.just({"id": 2**70, "0": 1.0})},
)


@pytest.fixture(scope="module")
def editor(browser: Browser, cluster: Cluster) -> Iterator[Page]:
    """A page in which the functions of the editor are global."""
    with closing(browser.new_context(ignore_https_errors=True)) as context:
        page = context.new_page()
        page.goto(f"{cluster.node('n1').url}/console/")
        for name in ("conditions", "draft", "rules", "shares", "words"):
            page.evaluate(f"import('./flags/{name}.js').then(all => !Object.assign(window, all))")
        yield page


def edited(editor: Page, text: str, edit: str, given: object = None) -> str:
    """Return the text of a flag after the JavaScript `edit` has changed its `draft`."""
    steps = f"const draft = readFlag(text); rulesView(draft); {edit}; return writeFlag(draft)"
    return str(editor.evaluate(f"([text, given]) => {{ {steps} }}", [text, given]))


def answers(text: str, users: list[Any]) -> list[Any]:
    parse_flag(text.encode())  # raises if a node would refuse it
    compiled = Flag(b"k", text.encode())
    return [json.loads(compiled.evaluate(value_of(user))[1]) for user in users]


def variants(text: str, users: list[Any]) -> list[str | None]:
    return [answer.get("variant") for answer in answers(text, users)]


@settings(max_examples=300, deadline=None)
@given(flags, st.lists(contexts, min_size=5, max_size=5))
def test_flag_keeps_its_text_and_its_results_through_the_form(
    editor: Page, document: dict[str, Any], users: list[Any]
) -> None:
    text = json.dumps(document, ensure_ascii=False)
    assert edited(editor, text, "") == text
    described = json.dumps(
        document | {"description": "x"}, ensure_ascii=False, separators=(",", ":")
    )
    assert edited(editor, text, "draft.description = 'x'") == described

    # With one more rule, which never matches, all other rules are written from the form.
    never = "{match: 'and', conditions: [readCondition(false)], result: newResult('default')}"
    rewritten = edited(editor, text, f"draft.rules.unshift({never})")
    assert answers(rewritten, users) == answers(text, users)
    _, _, *chain = json.loads(rewritten)["targeting"]["if"]
    original = json.loads(text)["targeting"].get("if", [])
    paired = len(original) // 2 * 2
    assert json.dumps(chain[:paired]) == json.dumps(original[:paired])


@settings(max_examples=100, deadline=None)
@given(st.lists(weights, min_size=2, max_size=4).filter(any), st.integers(0, 10_000), st.data())
def test_slider_moves_only_the_users_between_the_old_border_and_the_new(
    editor: Page, before: list[int], hundredths: int, data: st.DataObject
) -> None:
    index = data.draw(st.integers(0, len(before) - 1))
    shares = [*zip(NAMES, before, strict=False)]
    text = flag(
        {"fractional": shares}, variants=dict.fromkeys(NAMES, 1), defaultVariant=None
    ).decode()
    slide = "setPercent(draft.otherwise.shares, ...given)"
    moved = edited(editor, text, slide, [index, hundredths / 100])
    order, after = zip(*json.loads(moved)["targeting"]["fractional"], strict=True)
    assert list(order) == NAMES[: len(before)]
    assert after[index] / sum(after) == pytest.approx(hundredths / 10_000, abs=1e-5)
    has_grown = after[index] * sum(before) >= before[index] * sum(after)
    for old, new in zip(variants(text, USERS), variants(moved, USERS), strict=True):
        assert old == new or NAMES[index] == (new if has_grown else old)


# The operator, the typed values, the rule in words, matching values, and values that do not match.
# With the value None, the context does not have the attribute.
MEANINGS: list[tuple[str, str, str, list[Any], list[Any]]] = [
    ("is", 'a b, "c, d"', 'is a b or "c, d"', ["a b", "c, d"], ["a", "c", 5, None]),
    ("is_not", "a\nb", "is not a nor b", ["c", None], ["a", "b"]),
    ("contains", "a, b", "contains a or b", ["cab", ["b"]], ["c", ["ab"], None]),
    ("lacks", "a, b", "does not contain a nor b", ["c", None], ["cb", ["a"]]),
    ("starts", "a, b", "starts with a or b", ["ac", "b"], ["ca", 5, None]),
    ("ends", "a", "ends with a", ["ca"], ["ac", None]),
    ("equals", "0, 2.5", "equals 0 or 2.5", [0, 2.5], [2, None]),
    ("differs", "0", "does not equal 0", [1, None], [0]),
    ("below", "18", "is below 18", [17, 0], [18, None]),
    ("at_most", "0", "is at most 0", [0, -1], [1, None]),
    ("at_least", "0", "is at least 0", [0, 1], [-1, None]),
    ("above", "-1", "is above -1", [0], [-1, None]),
    ("version_is", "2.1", "is version 2.1", ["2.1.0"], ["2.1.1", None]),
    ("version_is_not", "2.1", "is not version 2.1", ["2.1.1"], ["2.1.0", None]),
    ("version_below", "2.10", "is below version 2.10", ["2.9.0"], ["2.10.0", None]),
    ("version_at_most", "2.10", "is at most version 2.10", ["2.10.0"], ["2.10.1", None]),
    ("version_at_least", "2.9", "is at least version 2.9", ["2.9.0", "2.10.0"], ["2.8.0", None]),
    ("version_above", "2.9", "is above version 2.9", ["2.10.0"], ["2.9.0", None]),
    ("same_major", "2.1", "has the major version of 2.1", ["2.0.0"], ["3.1.0", None]),
    ("same_minor", "2.1", "has the minor version of 2.1", ["2.1.9"], ["2.2.0", None]),
    ("is_true", "", "is true", [True], [False, "true", None]),
    ("is_false", "", "is false", [False], [True, 0, None]),
    ("truthy", "", "is true or not empty", [True, "a"], [False, "", None]),
    ("falsy", "", "is false or empty", [False, "", None], [True, "a"]),
    ("present", "", "is present", [False, ""], [None]),
    ("missing", "", "is missing", [None], [False, ""]),
]


def first_rule(editor: Page, text: str) -> str:
    return str(editor.evaluate("text => rulesView(readFlag(text))[1].firstChild.textContent", text))


def test_each_operator_of_the_form_does_what_its_words_say(editor: Page) -> None:
    assert [meaning[0] for meaning in MEANINGS] == editor.evaluate("Object.keys(OPERATORS)")
    for name, entered, words, matching, others in MEANINGS:
        fields = {"attribute": "a", "operator": name, "values": entered}
        enter = "draft.rules[0].conditions = [newCondition(given)]"
        text = edited(editor, flag({"if": [False, "on"]}).decode(), enter, fields)
        assert first_rule(editor, text) == f"On if a {words}"
        users = [{} if value is None else {"a": value} for value in matching + others]
        assert variants(text, users) == ["on"] * len(matching) + ["off"] * len(others), name


def test_words_say_when_a_comparison_matches_a_missing_attribute(editor: Page) -> None:
    for name in ("<", "<=", ">", ">=", "=="):
        for limit in (-1, 0, 1):
            text = flag({"if": [{name: [{"var": "a"}, limit]}, "on"]}).decode()
            is_said = first_rule(editor, text).endswith("or is missing")
            assert is_said == (variants(text, [{}]) == ["on"]), text
