"""`coordq plan`, as text and as JSON."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import coordq
from coordq import Plan
from tests.fixtures.commands import Shell


@pytest.fixture
def shell(redis_url: str, namespace: str) -> Shell:
    """The command line."""
    return Shell(redis_url, namespace)


@pytest.fixture
def ada(redis_url: str, namespace: str) -> Iterator[Plan]:
    """A plan `p` that has an item `a`."""
    with coordq.connect(redis_url, namespace=namespace) as client:
        plan = client.plans.open("p", me="ada")
        plan.add("a", title="Guide\x1b[2J", estimate="2h")
        plan.sync()
        yield plan


@pytest.fixture
def bob(ada: Plan, redis_url: str, namespace: str) -> Iterator[Plan]:
    """Another replica of that plan, which is offline."""
    with coordq.connect(redis_url, namespace=namespace) as client:
        plan = client.plans.open(ada.name, me="bob")
        plan.go_offline()
        yield plan


def test_edits_show_in_the_plan_and_its_history(shell: Shell, ada: Plan) -> None:
    """An estimate has a unit, and what others wrote cannot control the terminal."""
    ada["a"].update(progress=50)
    ada.sync()
    items = {"a": ada["a"].to_dict()}

    assert shell.json("plan", "show", "p")["items"] == items
    last = shell.json("plan", "history", "p", "a")[-1]
    assert (last["by"], last["field"], last["value"]) == ("ada", "progress", 50)
    for words in (("show", "p"), ("show", "p", "a"), ("history", "p", "a")):
        text = shell("plan", *words).stdout
        assert "Guide" in text
        assert "2h" in text
        assert "\x1b" not in text
    assert "\np\t" in shell("plan", "list").stdout


def test_a_milestone_is_shown_with_its_risk(shell: Shell, ada: Plan) -> None:
    """The reason tells the reader what to do."""
    ada.set_milestone("beta", needs=["a"])
    ada.remove("a")
    ada.sync()

    assert "at risk\n  a is not in the plan" in shell("plan", "show", "p").stdout


def test_conflicts_name_both_sides(shell: Shell, ada: Plan, bob: Plan) -> None:
    """A command that comes later sees them, too."""
    bob["a"].update(status="blocked")
    ada["a"].update(status="done")
    ada.sync()
    bob.go_online()

    (found,) = shell.json("plan", "conflicts", "p")

    assert {found["kept_by"], found["lost_by"]} == {"ada", "bob"}
    assert "1 conflict: see" in shell("plan", "show", "p").stdout
    assert "blocked (bob)" in shell("plan", "conflicts", "p").stdout


def test_a_conflict_with_a_removal_says_so(shell: Shell, ada: Plan, bob: Plan) -> None:
    """A removal has no value, and an empty cell would look like a fault."""
    bob.remove("a")
    ada["a"].update(status="done")
    ada.sync()
    bob.go_online()

    assert "removed (bob)\tdone (ada)" in shell("plan", "conflicts", "p").stdout


def test_an_agent_without_the_role_learns_why_it_gets_nothing(shell: Shell, ada: Plan) -> None:
    """An agent in a shell takes the items of a plan by claiming their tasks."""
    ada["a"].update(task="write", role="writer")
    ada.start("a")

    assert "--role" in shell("task", "claim", "--me", "eve").stderr
    assert shell.json("task", "claim", "--me", "eve", "--role", "writer")["name"] == "write"


@pytest.mark.usefixtures("ada")
@pytest.mark.parametrize(
    ("words", "text"),
    [("show q", "'q'"), ("history p x", "'x'"), ("show p aa", "did you mean 'a'?")],
)
def test_bad_input_changes_nothing(shell: Shell, words: str, text: str) -> None:
    """Above all, a mistyped name creates no plan and no item."""
    before = shell.json("plan", "list")

    result = shell("plan", *words.split())

    assert (result.exit_code, shell.json("plan", "list")) == (3, before)
    assert text in result.stderr
