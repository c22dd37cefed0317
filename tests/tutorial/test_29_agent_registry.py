"""Chapter 29. The agent registry.

The registry lists all agents with their profiles, so that you can choose one for a piece of work.
"""

from __future__ import annotations

import pytest

from coordq import Client
from coordq.errors import AgentNotFound, Conflict
from tests.tutorial.conftest import Shell
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

AGENTS = """
from coordq import Agent, Context

critic = Agent(
    "critic",
    role="reviewer",
    capabilities={"python"},
    persona={"role": "a careful reviewer", "voice": "short", "limits": ["changes no code"]},
    interests="tests, types and names",
    stand_ins=["deputy"],
)


@critic.task
async def review(ctx: Context, text: str) -> str:
    # A prompt for a language model starts with the persona.
    return ctx.persona.prompt() + "\\n" + text
"""


@pytest.fixture(autouse=True)
def registered(client: Client, worker: object) -> None:  # noqa: ARG001 - it must run
    """The worker registers the agents that it hosts; that takes a moment after its start."""
    wait_until(lambda: any(one.version for one in client.agents.find(role="reviewer")))


def test_agents_are_found_by_their_profile(client: Client) -> None:
    """`find` filters by role, capabilities, task, zone, load, and words of the interests."""
    (critic,) = client.agents.find(role="reviewer", capabilities=["python"], text="types")

    assert (critic.name, critic.state, critic.tasks) == ("critic", "hosted", frozenset({"review"}))


def test_a_handler_can_read_its_agents_persona(client: Client) -> None:
    """`ctx.persona.prompt()` turns the persona into a system prompt for a language model."""
    assert client.tasks.run("review", {"text": "x = 1"}, wait_timeout=60).splitlines() == [
        "You are a careful reviewer.",
        "Your voice: short.",
        "Your limits: changes no code.",
        "x = 1",
    ]


def test_external_agents_register_and_send_heartbeats(client: Client) -> None:
    """An agent that runs outside a worker is online for `ttl` seconds after each heartbeat."""
    client.agents.register("ann", role="expert", ttl=60, load=0.2)
    state = client.agents.get("ann").state
    client.agents.heartbeat("ann", load=0.8)
    client.agents.unregister("ann")

    assert (state, client.agents.get("ann").state) == ("external", "offline")
    with pytest.raises(AgentNotFound):
        client.agents.get("bob")


def test_an_operator_can_override_a_profile(client: Client) -> None:
    """An override survives restarts, and None removes it.

    `expected_version` prevents lost updates.
    """
    seen = client.agents.get("critic").version
    client.agents.update("critic", weight=3, expected_version=seen)

    with pytest.raises(Conflict):
        client.agents.update("critic", weight=5, expected_version=seen)
    assert client.agents.get("critic").weight == 3
    assert client.agents.update("critic", weight=None).weight == 1


def test_recommend_ranks_agents_and_gives_reasons(client: Client) -> None:
    """The score combines an agent's capabilities, load, success rate and speed."""
    (best,) = client.agents.recommend("review", preferred_capabilities=["python", "rust"])

    assert best.agent.name == "critic"
    assert best.reasons[0] == "has python and lacks rust"


def test_work_is_balanced_among_matching_agents(client: Client) -> None:
    """The balancer times each `with` block, and skips agents whose circuit breaker is open."""
    for name in ("ann", "bob"):
        client.agents.register(name, role="expert")
    balancer = client.routing.load_balancer("round-robin", role="expert")

    served = []
    for _ in range(4):
        with balancer.next_agent() as agent:
            served.append(agent.name)

    assert sorted(served) == ["ann", "ann", "bob", "bob"]


def test_a_stand_in_acts_for_an_absent_agent(client: Client) -> None:
    """You can assign a stand-in manually.

    An agent that lists `stand_ins` gets one automatically, ten seconds after it goes offline.
    """
    client.agents.register("deputy")
    client.agents.set_stand_in("critic", "deputy")

    assert client.agents.stand_ins()["critic"].by == "deputy"

    client.agents.set_stand_in("critic", None)

    assert client.agents.stand_ins() == {}


def test_ping_checks_that_agents_respond(client: Client, shell: Shell) -> None:
    """The reply comes from the process that runs the agent, so it proves more than a heartbeat."""
    pings = {ping.name: ping for ping in client.fleet.ping(timeout=60)}

    assert pings["critic"].ok
    assert "critic" in shell("fleet", "ping", "--timeout", "60s")
