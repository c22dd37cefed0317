"""Lua and Python match topics in the same way."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coordq.engine.scripts import link
from coordq.engine.sync_engine import Engine
from coordq.work.handlers.topics import matches
from tests.fleet.bus.bus_shard import BusShard

pytestmark = pytest.mark.integration

word = st.sampled_from(("a", "b", "ab", "a-b", "A_1"))
topic = st.lists(word, min_size=1, max_size=5).map(".".join)
pattern = st.builds(
    lambda words, last: ".".join([*words, *last]),
    st.lists(st.one_of(word, st.just("*")), max_size=4),
    st.lists(st.sampled_from(("a", "*", "**")), min_size=1, max_size=1),
)
PAIRS = (
    ("**", "a", True),
    ("a.**", "a", True),
    ("a.**", "a.b.c", True),
    ("a.**", "ab", False),
    ("*", "a.b", False),
    ("*.*", "a.b", True),
    ("a.*", "a", False),
    ("a.*.**", "a", False),
    ("a.b", "a.b.c", False),
    ("*.b.**", "a.b", True),
)


def match_in_lua(engine: Engine, wanted: str, published: str) -> bool:
    """The result of lua/bus/lib/topic.lua."""
    source = link(
        "--- @import topic_matches from bus/lib/topic\n"
        "return topic_matches(ARGV[1], ARGV[2]) and 1 or 0\n"
    )
    return bool(engine.execute(0, "EVAL", source, 0, wanted, published))


@pytest.mark.parametrize(("wanted", "published", "fits"), PAIRS)
def test_patterns_match_topics(engine: Engine, wanted: str, published: str, *, fits: bool) -> None:
    """Typical cases."""
    assert matches(wanted, published) is fits
    assert match_in_lua(engine, wanted, published) is fits


@pytest.mark.long
def test_lua_and_python_agree(bus: BusShard) -> None:
    """For any pattern and topic."""

    @settings(max_examples=400)
    @given(pattern, topic)
    def agree(wanted: str, published: str) -> None:
        assert match_in_lua(bus.engine, wanted, published) is matches(wanted, published)

    agree()
