"""Agents that all seed one plan, and writers that live for one edit."""

from __future__ import annotations

from random import Random

import pytest

from coordq.coordination.plans.crdt import edit_order, generation
from tests.coordination.plans.replicas import exchange, new_replica, pair, send, trim

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("text", ["Write 😀 the guide", "aaa", "x"])
def test_agents_that_seed_the_same_item_get_its_description_once(text: str) -> None:
    """Every agent adds the plan's items at its start. Later edits work as on any text."""
    team, random = [new_replica(name) for name in ("ada", "bob", "cy")], Random(1)
    for one in team:
        one.plan.add("docs", description=text)
        one.plan["docs"].text.append("!")
    exchange(*team)
    expected = f"{text}!!!"

    for one in team * 10:
        assert one.plan["docs"].description == expected
        late = new_replica("late", snapshot=one.snapshot()).plan["docs"]
        late.text.append("?")
        assert late.description == f"{expected}?"
        start = random.randint(0, len(expected))
        expected = expected[:start] + random.choice([text, " ", ""]) + expected[start + 2 :]
        one.plan["docs"].update(description=expected)
        exchange(*team)
    team[0].plan.remove("docs")
    assert team[0].plan.add("docs", description=text).description == text
    assert not team[0].conflicts()


@pytest.mark.parametrize("editor", [0, 1])
def test_a_late_seed_does_not_undo_an_edit_of_the_description(editor: int) -> None:
    """One agent is at work already while another still starts."""
    team = new_replica("ada"), new_replica("bob")
    for one in team:
        one.plan.add("docs", description="one two three")
    team[editor].plan["docs"].update(description="one 2 three")
    exchange(*team)

    assert team[0].plan["docs"].description == "one 2 three"


def test_edits_compare_across_trims_within_a_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    """The order of old edits must not make a snapshot grow for ever."""
    monkeypatch.setattr(edit_order, "ORDER_BYTES", 250)
    ada, bob = pair()
    for _ in range(8):
        ada.plan.counter("n").add()
        bob.plan.counter("n").add()
        exchange(ada, bob)
        trim(ada, bob)
    history = ada.plan.history("counter/n")
    a, b = ([one for one in history if one.by == name] for name in ("ada", "bob"))

    assert [ada.plan.compare(a[5], one) for one in b[4:7]] == ["after", "concurrent", "before"]
    assert [ada.plan.compare(a[0], one) for one in (b[0], b[7])] == ["unknown", "before"]
    assert len(ada.generation.base.order) <= 250


def test_an_edit_that_meets_a_trim_after_many_writers_counts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each call of the command line is a writer, so one generation can have thousands."""
    monkeypatch.setattr(generation, "WRITERS_KEPT", 2)
    ada, late, *others = (new_replica(f"w{number}") for number in range(5))
    for one in (late, *others):
        one.plan.counter("n").add()
    late.outgoing()  # the sealed stream does not take it
    ada.merge([delta for one in others for delta in send(one)])
    trim(ada, late)
    exchange(ada, late)

    assert ada.plan.counter("n").value == 4
