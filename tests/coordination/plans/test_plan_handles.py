"""Items and shared values behave as a Python programmer expects."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

import coordq
from coordq import Plan
from coordq.errors import Conflict, InvalidInput, NotFound


@pytest.fixture
def plan(redis_url: str, namespace: str) -> Iterator[Plan]:
    """An empty plan."""
    with coordq.connect(redis_url, namespace=namespace) as client:
        yield client.plans.open("p", me="ada")


def test_a_copy_refuses_edits_and_receives_none(client: coordq.Client) -> None:
    """`get` reads the snapshot and the edits after it, and creates no plan."""
    with client.plans.open("p", me="ada") as plan:
        plan.add("a")
        plan.trim()
        plan.add("b")
        plan.sync()
        copy = client.plans.get("p")
        plan.add("c")

    assert copy.ids() == ["a", "b"]
    with pytest.raises(InvalidInput, match="it is a copy"):
        copy.add("d")
    with pytest.raises(NotFound):
        client.plans.get("other")
    assert [one.name for one in client.plans.list()] == ["p"]


def test_one_item_to_wait_for_needs_no_list(plan: Plan) -> None:
    """Flows take `after=task`, so people write it here too."""
    first = plan.add("a")

    assert plan.add("b", after=first).after == plan.add("c", after="a").after == ["a"]


def test_an_item_stands_for_its_id(plan: Plan) -> None:
    """What `add` and a loop over the plan give can be passed back to it."""
    first = plan.add("a")
    second = plan.add("b", after=[first], reads=[first])

    assert (second.after, second.reads) == (["a"], ["a"])
    assert first in plan
    assert {first, second} == set(plan)
    assert plan.history(first) == plan.history("a")
    plan.remove(first)
    assert first not in plan


def test_shared_values_print_their_values(plan: Plan) -> None:
    """An address in memory helps nobody at a prompt."""
    values = [plan.add("a", description="x").text, plan.counter("c"), plan.register("r")]

    assert str(values) == "[SharedText('x'), SharedCounter(0), SharedRegister(None)]"


def test_a_refused_start_says_how_the_earlier_items_stand(plan: Plan) -> None:
    """Nobody should wait for an item whose id is mistyped."""
    plan.add("a")
    plan.add("b", task="build", after=["a", "typo"])

    with pytest.raises(Conflict, match=r"a \(todo\), typo \(not in the plan\)"):
        plan.start("b")


@pytest.mark.parametrize(("name", "needs"), [(1, ["a"]), (" ", ["a"]), ("beta", 1), ("beta", "a")])
def test_a_milestone_needs_a_name_and_a_list_of_items(plan: Plan, name: Any, needs: Any) -> None:
    """A single id would be taken apart into letters."""
    plan.add("a")

    with pytest.raises(InvalidInput, match="Milestone"):
        plan.set_milestone(name, needs=needs)


def test_a_milestone_is_removed_once(plan: Plan) -> None:
    """A mistyped name must not look like a success."""
    plan.set_milestone("beta", needs=[plan.add("a")])
    plan.remove_milestone("beta")

    with pytest.raises(NotFound, match="no milestone 'beta'"):
        plan.remove_milestone("beta")
