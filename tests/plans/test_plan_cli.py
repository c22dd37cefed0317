"""`coordq plan`, as text and as JSON."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import coordq
from coordq import Plan
from tests.interfaces.conftest import Shell
from tests.waiting import wait_until


@pytest.fixture
def shell(redis_url: str, namespace: str) -> Shell:
    """The command line, with a plan `p` that has an item `a`."""
    shell = Shell(redis_url, namespace)
    assert shell.line("plan", "open", "p") == "plan p has 0 items"
    shell.line("plan", "add", "p", "a", "--title", "Guide\x1b[2J", "--label", "old")
    return shell


@pytest.fixture
def plan(shell: Shell, redis_url: str) -> Iterator[Plan]:
    """Another replica of that plan."""
    with coordq.connect(redis_url, namespace=shell.environment["COORDQ_NAMESPACE"]) as client:
        yield client.plans.open("p", me="bob")


def test_edits_show_in_the_plan_and_its_history(shell: Shell) -> None:
    """What others wrote cannot control the terminal."""
    edit = ("plan", "edit", "p", "a", "--me", "ada")
    shell.line(*edit, "--label", "new", "--remove-label", "old", "--field", "url=x")
    assert shell.json("plan", "count", "p", "a", "bugs", "-2")["value"] == -2
    item = shell.json(*edit, "--progress", "50")

    assert (item["labels"], item["fields"]) == (["new"], {"url": "x"})
    assert shell.json("plan", "show", "p")["items"] == {"a": item}
    assert shell.json("plan", "show", "p", "--at", "2099-01-01T00:00Z")["items"] == {"a": item}
    last = shell.json("plan", "history", "p", "a")[-1]
    assert (last["by"], last["field"], last["value"]) == ("ada", "progress", 50)
    for words in (("show", "p"), ("show", "p", "a"), ("history", "p", "a")):
        text = shell("plan", *words).stdout
        assert "Guide" in text
        assert "\x1b" not in text


def test_the_shell_can_trim_as_the_client_can(shell: Shell) -> None:
    """`open` has the options of `client.plans.open`, with their limits."""
    assert shell("plan", "open", "p", "--trim-after", "9").exit_code == 2
    shell.line("plan", "open", "p", "--trim-after", "10")
    shell.line("plan", "open", "q", "--conflict-window", "5s")
    shell.line("plan", "trim", "p")

    assert [one["generation"] for one in shell.json("plan", "list")] == [1, 0]


def test_an_item_is_started_detached_and_removed(shell: Shell, tmp_path: Path) -> None:
    """The plan holds the flow, so the file is not needed to start it."""
    file = tmp_path / "ship.yaml"
    file.write_text("name: ship\ntasks: {build: {estimate: 1h}}")
    shell.line("plan", "edit", "p", "a", "--flow", str(file), "--capability", "rust")
    file.unlink()
    run = shell.line("plan", "start", "p", "a")

    assert shell.json("plan", "start", "p", "a") == {"item": "a", "id": run, "created": False}
    assert shell.json("plan", "set-milestone", "p", "beta", "a")["expected_ms"]
    assert "plan detach p a" in shell("plan", "edit", "p", "a", "--status", "done").stderr
    assert shell.json("plan", "detach", "p", "a")["detached"]
    assert shell.json("plan", "remove", "p", "a")["removed"]
    assert "at risk\n  a is not in the plan" in shell("plan", "milestones", "p").stdout
    assert shell.json("plan", "remove-milestone", "p", "beta")["removed"]
    assert "\np\t" in shell("plan", "list").stdout
    assert shell.json("plan", "delete", "p", "--yes")["deleted"]
    assert shell.json("plan", "list") == []


def test_conflicts_name_both_sides(shell: Shell, plan: Plan) -> None:
    """A command that comes later sees them, too."""
    plan.go_offline()
    plan["a"].update(status="blocked")
    shell.line("plan", "edit", "p", "a", "--status", "done", "--me", "ada")
    plan.go_online()

    (found,) = shell.json("plan", "conflicts", "p")

    assert {found["kept_by"], found["lost_by"]} == {"ada", "bob"}
    assert "blocked (bob)" in shell("plan", "conflicts", "p").stdout


def test_a_conflict_with_a_removal_says_so(shell: Shell, plan: Plan) -> None:
    """A removal has no value, and an empty cell would look like a fault."""
    plan.go_offline()
    plan.remove("a")
    shell.line("plan", "edit", "p", "a", "--status", "done", "--me", "ada")
    plan.go_online()

    assert "removed (bob)\tdone (ada)" in shell("plan", "conflicts", "p").stdout


def test_watch_prints_changes_until_its_limit_or_timeout(shell: Shell, plan: Plan) -> None:
    """Both are a normal end."""
    assert shell("plan", "watch", "p", "--timeout", "10ms").exit_code == 0
    with ThreadPoolExecutor(1) as pool:
        watch = pool.submit(shell.json, "plan", "watch", "p", "--limit", "1", "--timeout", "1m")

        def edit() -> bool:
            plan["a"].counter("tries").add(1)
            return watch.done()

        wait_until(edit, what="the watch has seen an edit")

    assert (watch.result()["item"], watch.result()["by"]) == ("a", "bob")


def test_output_is_for_people(shell: Shell) -> None:
    """An estimate has a unit, and an empty answer says so."""
    shell.line("plan", "edit", "p", "a", "--estimate", "2h")

    assert "2h" in shell("plan", "show", "p", "a").stdout
    assert "2h" in shell("plan", "history", "p", "a").stdout
    assert "set-milestone" in shell("plan", "milestones", "p").stderr


def test_an_assignee_that_is_set_back_is_reported(shell: Shell) -> None:
    """The run decides who has the item. An agent without its role learns why it gets nothing."""
    shell.line("plan", "edit", "p", "a", "--task", "write", "--role", "writer")
    shell.line("plan", "start", "p", "a")
    assert "--role" in shell("claim", "--me", "ada").stderr
    shell.line("claim", "--me", "ada", "--role", "writer")

    assert "stays ada" in shell("plan", "edit", "p", "a", "--assignee", "bob").stderr


@pytest.mark.parametrize(
    ("words", "exit_code", "text"),
    [
        ("show q", 3, "'q'"),
        ("edit q a --title x", 3, "'q'"),
        ("edit p x --title x", 3, "'x'"),
        ("history p x", 3, "'x'"),
        ("edit p a", 2, "nothing to change"),
        ("edit p a --title x --progress 101", 2, "progress"),
        ("edit p a --estimate soon", 2, "soon"),
        ("edit p a --args [1]", 2, "JSON object"),
        ("edit p a --flow missing.yaml", 2, "missing.yaml"),
        ("start p a", 2, "neither a task nor a flow"),
        ("set-milestone p m x", 3, "'x'"),
        ("show p aa", 3, "did you mean 'a'?"),
        ("detach p x", 3, "coordq plan show p"),
        ("add p a", 2, "coordq plan edit p a"),
        ("add p b --after aa", 3, "did you mean 'a'?"),
        ("edit p a --after a", 2, "other items"),
        ("edit p a --status Done", 2, "give 'done'"),
        ("delete p", 2, "--yes"),
    ],
)
def test_bad_input_changes_nothing(shell: Shell, words: str, exit_code: int, text: str) -> None:
    """Above all, a mistyped name creates no plan and no item."""
    before = shell.json("plan", "list")

    result = shell("plan", *words.split())

    assert (result.exit_code, shell.json("plan", "list")) == (exit_code, before)
    assert text in result.stderr
