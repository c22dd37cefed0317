"""Chapter 32. Topologies.

A topology, such as a star, ring or tree, sets which agents may send messages (chapter 34) to each
other, and which agent manages which. It can be changed while they run.
"""

from __future__ import annotations

import pytest

from coordq import Client
from coordq.errors import Conflict
from tests.raising import raises_code
from tests.tutorial.conftest import Shell
from tests.waiting import wait_until

AGENTS = """
from coordq import Agent

planner, critic, writer = Agent("planner"), Agent("critic"), Agent("writer")


@planner.task
async def plan(goal: str) -> str:
    return goal


@critic.task
async def judge(text: str) -> str:
    return text


@writer.task
async def write(text: str) -> str:
    return text
"""
pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("worker")]


def test_without_a_topology_all_agents_can_send(client: Client) -> None:
    """A topology is optional."""
    assert client.topology.can_send("critic", "writer")


def test_a_star_has_a_hub(client: Client) -> None:
    """The first member is the hub. Messages between other members are refused, with the reason."""
    client.topology.set("star", ["planner", "critic", "writer"], reason="one who decides")

    view = client.topology.view(max_age=0)

    assert view.can_send("critic", "planner")
    refused = view.can_send("critic", "writer")
    assert not refused
    assert "through planner" in refused.reason
    assert view.manager("critic") == "planner"


def test_the_members_default_to_all_available_agents(client: Client) -> None:
    """Without a list of members, `set` takes the agents of the running workers."""
    wait_until(lambda: client.topology.available_agents() == ["critic", "planner", "writer"])

    seen = client.topology.set("mesh")

    assert seen.topology is not None
    assert seen.topology.members == ("critic", "planner", "writer")


def test_a_plan_shows_what_would_change(client: Client) -> None:
    """`plan` is a dry run: it reports new and removed links, and changes nothing."""
    client.topology.set("star", ["planner", "critic", "writer"])

    plan = client.topology.plan("ring", ["planner", "critic", "writer"])

    assert ("critic", "writer") in plan.new_link_samples
    assert plan.removed_links == 0
    assert client.topology.get().version == plan.version


def test_an_invalid_topology_is_refused(client: Client) -> None:
    """The error names the violated rule and the agents concerned."""
    with raises_code("invalid-topology", match="Agents without a link: writer") as caught:
        client.topology.set("graph", ["planner", "critic", "writer"], links=[("planner", "critic")])

    assert (caught.value.rule, caught.value.agents) == ("orphan", ["writer"])


def test_concurrent_changes_conflict(client: Client) -> None:
    """With `expected_version`, you cannot overwrite a change that you have not seen."""
    seen = client.topology.get().version
    client.topology.set("mesh", ["planner", "critic"], expected_version=seen)

    with pytest.raises(Conflict):
        client.topology.set("ring", ["planner", "critic", "writer"], expected_version=seen)


def test_an_earlier_version_can_be_restored(client: Client) -> None:
    """The last 32 versions are kept, each with its author and reason."""
    star = client.topology.set("star", ["planner", "critic"], reason="calm").version
    client.topology.clear()

    back = client.topology.restore(star)

    assert back.topology is not None
    assert (back.topology.kind, back.reason) == ("star", f"version {star} again")
    assert [one.version for one in client.topology.history()][:3] == [star + 2, star + 1, star]


def test_topologies_on_the_command_line(shell: Shell) -> None:
    """`coordq fleet topology` has `set`, `show` and `clear`. `set --dry-run` only checks."""
    words = ("fleet", "topology", "set", "tree", "planner", "critic", "writer", "--fanout", "1")
    assert "tree of 3" in shell(*words, "--dry-run")

    shell(*words)

    assert shell("fleet", "topology", "show").endswith("planner\n└─ critic\n   └─ writer")


def test_an_auto_topology_adapts_to_the_fleet(client: Client, shell: Shell) -> None:
    """The leading supervisor rearranges it by size and load, at most once a minute."""
    client.topology.set("auto", ["planner"])
    with shell.start("supervisor") as supervisor:
        try:
            wait_until(lambda: client.topology.get().topology.members != ("planner",))  # type: ignore[union-attr]
        finally:
            supervisor.terminate()
            supervisor.communicate(timeout=60)

    seen = client.topology.get()
    assert seen.topology is not None
    assert set(seen.topology.members) == {"planner", "critic", "writer"}
    assert (seen.set_by, seen.reason) == ("supervisor", "2 joined")
