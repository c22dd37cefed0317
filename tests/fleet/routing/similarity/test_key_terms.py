"""Guards: they separate texts that an embedder finds similar."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordq.fleet.routing.model import TEXT_MAX
from coordq.fleet.routing.similarity import key_terms as similarity_guards
from coordq.fleet.routing.similarity.key_terms import ALL, GUARDS, differs, signature

pytestmark = pytest.mark.integration

DIFFERENT = [
    ("numbers", "refund order 17", "refund order 71"),
    ("numbers", "move 3 boxes to rack 7", "move 7 boxes to rack 3"),
    ("numbers", "send two copies", "send three copies"),
    ("numbers", "raise it by 5%", "raise it by 5"),
    ("numbers", "meet at 10:30", "meet at 10:45"),
    ("numbers", "add 1.5 litres", "add 15 litres"),
    ("ids", "look at ticket AB-1207", "look at ticket AB-1270"),
    ("ids", "deploy v2", "deploy v3"),
    ("ids", "where is parcel x9f3", "where is parcel x9e3"),
    ("code", "rename user_id", "rename user_name"),
    ("code", "why does parse() fail", "why does print() fail"),
    ("code", "look at /var/log/a", "look at /var/log/b"),
    ("code", "fix userName", "fix userMail"),
    ("code", "write to ann@example.org", "write to bob@example.org"),
    ("code", 'say "yes" to them', 'say "maybe" to them'),
    ("code", "run it with --fast", "run it with --safe"),
    ("code", "tell @ann", "tell @bob"),
    ("negation", "delete my account", "do not delete my account"),
    ("negation", "it works", "it doesn\u2019t work"),
    ("negation", "tea with milk", "never tea, milk"),
    ("opposites", "enable the alarm", "disable the alarm"),
    ("opposites", "it was started", "it was stopped"),
    ("opposites", "turn the light on", "turn the light off"),
    ("opposites", "buy shares", "selling shares"),
    ("opposites", "come on Monday", "come on Friday"),
    ("opposites", "the report for May", "the report for June"),
    ("direction", "transfer from Ann to Bob", "transfer from Bob to Ann"),
    ("direction", "convert from the metre into the foot", "convert from the foot into the metre"),
]


@pytest.mark.parametrize(("guard", "one", "other"), DIFFERENT)
def test_texts_with_another_meaning_are_separated(guard: str, one: str, other: str) -> None:
    """By the named guard alone, and in any order."""
    for names in (ALL, (guard,)):
        mine, theirs = signature(one, names), signature(other, names)

        assert differs(mine, theirs, names) is not None
        assert differs(theirs, mine, names) is not None
    assert GUARDS[guard](one) != GUARDS[guard](other)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ("I was charged twice this month", "this month I was charged twice"),
        ("please remove this comment", "Delete this comment!"),
        ("where is my parcel", "could you tell me where my parcel is?"),
        ("refund order 17, please", "Hi, order 17 should be refunded"),
        ("nobody can never sign in", "everybody can sign in"),
        ("deploy V2 now", "now deploy v2"),
        ("the invoice has an error in it", "the invoice is wrong"),
        ("begin the backup", "start the backup"),
    ],
)
def test_paraphrases_pass(one: str, other: str) -> None:
    """Otherwise none would ever be a hit."""
    assert differs(signature(one), signature(other)) is None


@given(st.text(max_size=200))
def test_a_text_passes_with_itself(text: str) -> None:
    """Whatever it contains."""
    assert differs(signature(text), signature(text)) is None


pieces = st.sampled_from(
    [
        "a",
        "B",
        "9",
        " ",
        ".",
        "-",
        "_",
        "/",
        ":",
        "@",
        "#",
        "$",
        "(",
        ")",
        ">",
        "`",
        '"',
        "\n",
        "\u00e9",
    ]
)


@given(st.lists(pieces, max_size=12).map("".join))
def test_the_quick_check_for_code_misses_nothing(text: str) -> None:
    """It saves most of the time of the guards."""
    assert similarity_guards.code(text) == tuple(
        sorted(one.group() for one in similarity_guards._CODE.finditer(text))
    )


@given(st.text(max_size=80), st.text(max_size=80))
def test_the_order_of_texts_does_not_matter(one: str, other: str) -> None:
    """Otherwise hits would depend on the order of a stream."""
    forth, back = (
        differs(signature(first), signature(second))
        for first, second in ((one, other), (other, one))
    )

    assert forth == back


@pytest.mark.parametrize("piece", ["a", "a-", "a_", "a.", "1", "/a", "@", "`", '"', "A1-", "--a "])
def test_a_hostile_text_takes_no_longer(piece: str) -> None:
    """A regular expression with backtracking would never end here."""
    assert signature((piece * TEXT_MAX)[:TEXT_MAX] + "!")
