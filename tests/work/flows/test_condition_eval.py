"""Conditions have the same result in Python and in Redis."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import product
from typing import Any

import pytest
import redis
from hypothesis import example, given, settings
from hypothesis import strategies as st

from coordq.engine import scripts
from coordq.work.flows.condition_eval import evaluate
from coordq.work.flows.condition_parser import parse
from tests.forms import FULL, by_form

LONGEST = 8192
"""Bytes of JSON; to Redis only."""

NAMES = st.sampled_from(["a", "b", "é", "0", ""])
NUMBERS = st.one_of(
    st.integers(-3, 3),
    st.sampled_from([0.5, -0.0, 1e300, 2**53, 2**53 + 1, 2**70]),
)
TEXTS = st.one_of(
    NAMES, st.text(max_size=4), st.sampled_from(["Z", "a", "ä", "\U0001f600", "a\x00b"])
)
SCALARS = st.one_of(st.none(), st.booleans(), NUMBERS, TEXTS)
RESULTS = st.recursive(
    SCALARS,
    lambda inner: st.one_of(st.lists(inner, max_size=3), st.dictionaries(NAMES, inner, max_size=3)),
    max_leaves=8,
)
PATHS = st.lists(st.one_of(NAMES, st.integers(-3, 3)), max_size=3)
LEAVES = st.one_of(
    SCALARS,
    PATHS.map(lambda path: ["get", *path]),
    PATHS.map(lambda path: ["has", *path]),
    PATHS.map(lambda path: ["len", ["get", *path]]),
    RESULTS.map(lambda value: ["lit", value]),
)


def _larger(inner: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    signs = st.sampled_from(["==", "!=", "<", "<=", ">", ">=", "in"])
    return st.one_of(
        st.tuples(signs, inner, inner).map(list),
        st.tuples(st.sampled_from(["and", "or"]), inner, inner, inner).map(list),
        st.tuples(st.sampled_from(["not", "len"]), inner).map(list),
    )


TREES = st.recursive(LEAVES, _larger, max_leaves=6)

Ask = Callable[[str, str], bool]


@pytest.fixture(scope="module")
def ask_redis(redis_url: str) -> Iterator[Ask]:
    """Asks lua/flows/lib/condition.lua whether a tree holds for a result, both as JSON."""
    source = scripts.link(
        "--- @import condition_value from flows/lib/condition\n"
        "return condition_value(ARGV[1], ARGV[2]) == '+' and 1 or 0\n"
    )
    with redis.Redis.from_url(redis_url) as client:
        script = client.register_script(source)
        yield lambda tree, result: script(args=[tree, result]) == 1


@pytest.mark.long
@pytest.mark.has_long_form
@settings(max_examples=by_form(short=500, long=1500))
@given(tree=TREES, result=RESULTS)
@example(tree=["==", True, 1], result=None)
@example(tree=["==", ["get", "a"], None], result={})
@example(tree=["has", "a"], result={"a": None})
@example(tree=["has"], result=None)
@example(tree=["in", ["lit", []], ["get"]], result=[[], {}])
@example(tree=["<", "Z", "a"], result=None)
@example(tree=["<", "\uffff", "\U0001f600"], result=None)
@example(tree=["==", ["len", ["get"]], 1], result="\U0001f600")
@example(tree=["==", ["get"], 2**70], result=2**70)
def test_both_agree(ask_redis: Ask, tree: Any, result: Any) -> None:
    """For any condition and any result."""
    assert ask_redis(json.dumps(tree), json.dumps(result)) is evaluate(tree, result)


@pytest.mark.parametrize(
    ("text", "result", "expected"),
    [
        ("quality_score > 0.8 and not flagged", {"quality_score": 0.9}, True),
        ("quality_score > 0.8 and not flagged", {"quality_score": 0.9, "flagged": True}, False),
        ("quality_score > 0.8", {"quality_score": "0.9"}, False),
        ("quality_score > 0.8", None, False),
        ("result.score <= 3", {"score": 3}, True),
        ('tags[0] == "x"', {"tags": ["x"]}, True),
        ('tags[0] == "x"', {"tags": []}, False),
        ('"x" in tags', {"tags": ["y", "x"]}, True),
        ("len(files) > 10", {"files": list(range(11))}, True),
        ("error is None", {}, True),
        ("error is not None", {"error": {"type": "Boom"}}, True),
        ("kind not in ['a', 'b']", {"kind": "c"}, True),
        ("tags == ['x']", {"tags": ["x"]}, True),
        ("tags == ['x']", {"tags": ["x", "y"]}, False),
        ("n > -1", {"n": 0}, True),
        ("n > -1", {"n": -1}, False),
        ("has(error)", {"error": None}, True),
        ("has(error)", {}, False),
        ("done == true", {"done": True}, True),
        ("len(n) == 1", {"n": 1}, False),
        ("len(name) == 2", {"name": "éa"}, True),
        ("len(result) == 2", {"a": 1, "b": 2}, True),
        ("tags[-1] == 'y'", {"tags": ["x", "y"]}, True),
        ("has(tags[0])", {"tags": {"0": 1}}, False),
        ("has(tags.x)", {"tags": ["x"]}, False),
        ("n > 1e300", {"n": 10**400}, True),
        ("n < -1e300", {"n": -(10**400)}, True),
        ("a < b", {"a": "x" * 300 + "a", "b": "x" * 300 + "b"}, True),
        ("a < b", {"a": "b" + "x" * 300, "b": "a" + "y" * 300}, False),
        ("1 < n < 3", {"n": 2}, True),
    ],
)
def test_written_conditions_agree(
    ask_redis: Ask, text: str, result: Any, *, expected: bool
) -> None:
    """From the text to the result, in both."""
    condition = parse(text)

    assert evaluate(condition.tree, result) is expected
    assert ask_redis(condition.encode(), json.dumps(result)) is expected


@pytest.mark.integration
@pytest.mark.has_long_form
@pytest.mark.parametrize("sign", ["==", "!=", "<", "<=", ">", ">=", "in", "and", "or"])
def test_both_agree_on_each_pair_of_similar_values(ask_redis: Ask, sign: str) -> None:
    """Random values are seldom almost equal, such as a list and its beginning."""
    scalars = [None, False, True, 0, 1, 1.5, 2**53, 2**53 + 1, "", "1", "a", "ab"]
    lists = [[], [1], [True], [1, 2], [2, 1], [1, 3], [[1]]]
    objects = [{}, {"a": 1}, {"a": True}, {"b": 1}, {"a": 1, "b": 1}, {"a": 1, "b": 2}]
    tree = [sign, ["get", "left"], ["get", "right"]]

    looks_inside = sign in {"==", "in"}
    containers = [*lists, *objects] if looks_inside or FULL else [*lists[:2], *objects[:2]]
    for left, right in product([*scalars, *containers], repeat=2):
        result = {"left": left, "right": right}
        assert ask_redis(json.dumps(tree), json.dumps(result)) is evaluate(tree, result), result


def test_the_largest_condition_is_evaluated(ask_redis: Ask) -> None:
    """The script allows more than the parser."""
    deep = parse("not (" * 20 + "'x' not in result" + ")" * 20)
    wide = parse(" or ".join(f"a=={n}" for n in range(60)))

    assert ask_redis(deep.encode(), "[]") is evaluate(deep.tree, [])
    assert ask_redis(wide.negated().encode(), '{"a":60}')


@pytest.mark.parametrize(
    "tree",
    [
        "",
        "[",
        "[]",
        "{}",
        '{"and":[true]}',
        '["nope",1,1]',
        "[null,1,1]",
        '[["and"],true]',
        '["=="]',
        '["==",1]',
        '["==",1,1,1]',
        '["lit",1,2]',
        '["get",["a"]]',
        '["get",0.5]',
        '["not"]',
        '["len",[1],2]',
        '["or",true,["nope"]]',
        '["not",["nope"]]',
        "[" * 2000 + "]" * 2000,
        '["not",' * 100 + "false" + "]" * 100,
        json.dumps(["or", True, "x" * 40_000]),
    ],
    ids=lambda tree: tree[:20] or "empty",
)
def test_an_invalid_tree_is_false(ask_redis: Ask, tree: str) -> None:
    """A script that failed half-way through the end of a task would leave its children waiting."""
    assert ask_redis(tree, '{"a":1}') is False
    with suppress(ValueError, RecursionError):
        assert len(tree) > LONGEST or evaluate(json.loads(tree), {"a": 1}) is False


@pytest.mark.parametrize("result", ["", "@", "[1", "\xff", "[" * 2000])
def test_an_invalid_result_counts_as_null(ask_redis: Ask, result: str) -> None:
    """Another program may have written the record."""
    assert ask_redis('["==",["get"],null]', result)
    assert not ask_redis('["get","a"]', result)


def test_a_condition_that_would_block_redis_is_given_up(ask_redis: Ask) -> None:
    """Five hundred searches in a result of a megabyte would take seconds."""
    search = ["not", ["in", "x", ["get"]]]
    result = json.dumps(["y"] * 50_000)

    assert ask_redis(json.dumps(search), result)
    assert not ask_redis(json.dumps(["and", *[search] * 500]), result)


CHANGED_LETTERS = st.sampled_from("\u00b5\u03bc\u2126\ufb01\u00aa\uff41\u0301\u0e33")
"""Python's parser replaces most of them in names."""


@pytest.mark.integration
@given(
    letters=st.text(CHANGED_LETTERS | st.characters(categories=["L"]), max_size=4),
    text=st.text(st.sampled_from("\u2028\x85") | st.characters(codec="utf-8"), max_size=4),
)
def test_names_and_texts_mean_what_was_written(ask_redis: Ask, letters: str, text: str) -> None:
    """Whatever its letters are, a condition finds its field, however the result is escaped."""
    name, literal = f"x{letters}", json.dumps(text, ensure_ascii=False)
    paths = [f'result["{name}"]["{name}"]']
    if name.isidentifier():
        paths += [f"{name}.{name}", f"(result . {name}).{name}"]
    condition = parse(
        " and ".join(f"{literal} == {one} and len({one}) == {len(text)}" for one in paths)
    )

    for escaped in (True, False):
        assert ask_redis(condition.encode(), json.dumps({name: {name: text}}, ensure_ascii=escaped))


def test_a_fraction_is_no_index(ask_redis: Ask) -> None:
    """It is not rounded."""
    assert ask_redis('["has",0.5]', "[1]") is evaluate(["has", 0.5], [1]) is False
