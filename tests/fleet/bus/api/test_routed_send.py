"""`client.bus.route` sends a message to the agents that are most similar to a text."""

from __future__ import annotations

from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.errors import ChannelFull, CoordqError, NoRoute
from coordq.fleet.agents.calls import unregister_agent
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.fleet.routing import registry_router
from tests.fleet.bus.api.mailbox_helpers import receive_bodies
from tests.raising import raises_code

CHARGE = "there is a wrong charge on my card"


@pytest.fixture
def fleet(client: Client, monkeypatch: pytest.MonkeyPatch) -> Client:
    """Agents with interests and mailboxes; the registry is asked at each call."""
    monkeypatch.setattr(registry_router, "MAX_AGE_S", 0.0)
    client.agents.register("ann", interests="Refunds and invoices. Wrong charges on a card")
    client.agents.register("bob", interests="a charge on a card")
    client.agents.register("cas", capabilities=["parcel-tracking"], interests="late delivery")
    client.agents.register("support")
    for name in ("ann", "bob", "cas", "support"):
        client.bus.add_group(ConsumerGroup(f"@{name}"))
    return client


def mailbox_bodies(client: Client, agent: str) -> list[Any]:
    """The bodies of all messages in an agent's mailbox."""
    with client.bus.subscribe(f"@{agent}") as mailbox:
        return receive_bodies(mailbox)


# -- recipients ----------------------------------------------------------------------------------


def test_a_message_goes_to_the_most_similar_agent(fleet: Client) -> None:
    """Interests and capabilities are compared with the text, not with the body."""
    routed = fleet.bus.route(CHARGE, {"order": 17})
    fleet.bus.route("track my parcel", "where?", priority="critical", kind="question")

    (sent,) = routed.sent
    assert (sent.to, sent.receivers, sent.shed, routed.fallback) == ("ann", 1, False, False)
    assert sent.score == routed.decision.score
    assert mailbox_bodies(fleet, "ann") == [{"order": 17}]
    assert mailbox_bodies(fleet, "bob") == []
    with fleet.bus.subscribe("@cas") as mailbox:
        delivery = mailbox.receive(10)
    assert delivery is not None
    message = delivery.message
    assert (message.body, message.priority, message.kind) == ("where?", "critical", "question")


def test_a_negated_text_is_sent_to_the_fallback_only(fleet: Client) -> None:
    """However low the threshold of the call is."""
    text = "do not refund the charge on my card"
    with pytest.raises(NoRoute, match="not wanted"):
        fleet.bus.route(text, 1, threshold=-1)

    routed = fleet.bus.route(text, 1, threshold=-1, top=3, fallback="support")

    assert [one.to for one in routed.sent] == ["support"]
    assert "not wanted" in routed.explain()[0]


def test_the_result_explains_the_choice(fleet: Client) -> None:
    """It names the matching phrase, the threshold and the skipped agents."""
    fleet.breakers.open("agent:ann", reason="drill")

    routed = fleet.bus.route(CHARGE, 1)

    assert routed.sent[0].to == "bob"
    explanation = routed.explain()
    assert 'similar to "a charge on a card"; at least 0.2 is needed' in explanation[0]
    assert explanation[-1] == "ann was skipped: its breaker, agent:ann, is open"
    assert routed.to_json()["skipped"] == dict(routed.skipped)
    assert routed.to_json()["sent"][0]["to"] == "bob"


@pytest.mark.integration
def test_top_sends_to_several_agents(fleet: Client) -> None:
    """Each agent above the threshold gets its own message, the most similar first."""
    routed = fleet.bus.route(CHARGE, "look", top=5)

    assert [one.to for one in routed.sent] == ["ann", "bob"]
    assert len({one.id for one in routed.sent}) == 2
    assert (
        mailbox_bodies(fleet, "ann"),
        mailbox_bodies(fleet, "bob"),
        mailbox_bodies(fleet, "cas"),
    ) == (["look"], ["look"], [])


@pytest.mark.integration
def test_skipped_candidates_are_replaced_without_duplicates(fleet: Client) -> None:
    """A decision has sixteen candidates; if they are skipped, the next ones are considered."""
    for number in range(40):
        fleet.agents.register(f"c{number:02}", interests="Wrong charges on a card")
        fleet.bus.add_group(ConsumerGroup(f"@c{number:02}"))
        if number < 38:
            fleet.breakers.open(f"agent:c{number:02}")
    fleet.breakers.open("agent:ann")

    routed = fleet.bus.route("Wrong charges on a card", 1, top=3, threshold=0.9)

    assert [one.to for one in routed.sent] == ["c38", "c39"]
    assert len(routed.skipped) == 39


def test_a_sender_is_not_sent_its_own_message(fleet: Client) -> None:
    """An agent that delegates work does not mean itself."""
    assert fleet.bus.route(CHARGE, 1, sender="ann").sent[0].to == "bob"


def test_an_offline_agent_with_a_stand_in_is_eligible(fleet: Client) -> None:
    """The message goes to the offline agent's mailbox, which the stand-in reads."""
    fleet.agents.unregister("ann")
    assert fleet.bus.route(CHARGE, 1).sent[0].to == "bob"
    fleet.agents.set_stand_in("ann", "support")

    (sent,) = fleet.bus.route(CHARGE, 2).sent

    assert sent.to == "ann"
    assert sent.reasons[-1] == "it is offline, and support stands in for it"


def test_a_half_open_breaker_halves_the_score(
    fleet: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As in a recommendation, the agent is chosen only if no other is half as similar."""
    states = dict.fromkeys(("agent:ann",), "half-open")

    def fake_states(_engine: object, names: Any) -> Any:
        return {name: states.get(name, "closed") for name in names}

    monkeypatch.setattr("coordq.fleet.breakers._sync.api.read_states", fake_states)

    assert fleet.bus.route(CHARGE, 1).sent[0].to == "bob"
    fleet.agents.unregister("bob")
    (sent,) = fleet.bus.route(CHARGE, 1).sent
    assert sent.to == "ann"
    assert "half open" in sent.reasons[-1]


def test_declared_routes_name_agents_and_topics(fleet: Client) -> None:
    """A message for a topic is published to its subscribers."""
    fleet.routing.configure(routes={"choir.songs": ["sing a song"], "support": ["lost and found"]})
    assert fleet.bus.route("a song to sing", 0, fallback="support").fallback, "nobody reads it yet"

    with fleet.bus.subscribe("choir.*") as choir:
        assert fleet.bus.route("a song to sing", 1).sent[0].to == "choir.songs"
        assert receive_bodies(choir) == [1]
    fleet.bus.route("I have lost my hat, was it found", 2)
    assert mailbox_bodies(fleet, "support") == [0, 2]


# -- no recipient --------------------------------------------------------------------------------


def test_an_unmatched_text_goes_to_the_fallback(fleet: Client) -> None:
    """The fallback is an agent or a topic, and the call's overrides the router's."""
    fleet.bus.route("sing a song", 1, fallback="support")
    fleet.routing.configure(fallback="support")
    routed = fleet.bus.route("sing a song", 2)
    with fleet.bus.subscribe("lost.found") as lost:
        fleet.bus.route("sing a song", 3, fallback="lost.found")
        assert receive_bodies(lost) == [3]

    assert routed.fallback
    assert (routed.sent[0].to, routed.sent[0].score) == ("support", None)
    assert routed.explain() == ["support: no agent is similar enough, and this is the fallback"]
    assert mailbox_bodies(fleet, "support") == [1, 2]


def test_without_a_fallback_the_error_names_the_nearest_agent(fleet: Client) -> None:
    """Nothing is sent, and the error has what a program needs."""
    with pytest.raises(NoRoute, match="No agent is similar enough") as caught:
        fleet.bus.route("sing a song", 1)

    assert (caught.value.code, caught.value.exit_code) == ("no-route", 3)
    assert caught.value.skipped == {}
    with pytest.raises(NoRoute, match="ann is nearest") as caught:
        fleet.bus.route(CHARGE, 1, threshold=0.99)
    assert caught.value.nearest == "ann"
    with pytest.raises(NoRoute, match=r"Nor does any group subscribe to the fallback, no\.body"):
        fleet.bus.route("sing a song", 1, fallback="no.body")


def test_an_empty_registry_gives_no_route(client: Client) -> None:
    """It needs no separate error class."""
    with pytest.raises(NoRoute, match="No agent has interests"):
        client.bus.route(CHARGE, 1)


def test_there_is_no_route_when_all_breakers_are_open(fleet: Client) -> None:
    """The error names the first skipped agent and the reason; a fallback still works."""
    for name in ("ann", "bob"):
        fleet.breakers.open(f"agent:{name}")

    with pytest.raises(NoRoute, match="ann, because its breaker") as caught:
        fleet.bus.route(CHARGE, 1)

    assert set(caught.value.skipped) == {"ann", "bob"}
    routed = fleet.bus.route(CHARGE, 1, fallback="support")
    assert "no similar agent can receive it" in routed.explain()[0]


def test_an_agent_denied_by_the_topology_is_skipped(fleet: Client) -> None:
    """The next agent gets the message; if all are denied, the error says so."""
    fleet.topology.set("star", ["ann", "bob", "cas", "support"], hub="bob")

    routed = fleet.bus.route(CHARGE, 1, sender="cas")
    assert routed.sent[0].to == "bob"
    assert "in this star" in routed.skipped["ann"]
    fleet.topology.set("star", ["ann", "bob", "cas", "support"], hub="support")
    fleet.topology.view(max_age=0)
    with raises_code("topology-denied", match="cas may not send to ann"):
        fleet.bus.route(CHARGE, 1, sender="cas")
    assert fleet.bus.route(CHARGE, 2, sender="cas", fallback="support").fallback
    assert fleet.bus.route(CHARGE, 3).sent[0].to == "ann", "an anonymous sender may always send"
    assert mailbox_bodies(fleet, "ann") == [3]
    with fleet.bus.subscribe("@support") as mailbox:
        delivery = mailbox.receive(10)
    assert delivery is not None
    assert delivery.message.topology_version == 2, "the version that allowed it"


def test_an_agent_with_a_full_mailbox_is_skipped(fleet: Client) -> None:
    """The next agent gets the message at once; if all are full, the error says so."""
    for name in ("ann", "bob"):
        fleet.bus.set_channel_capacity(f"@{name}", max_entries=1, max_bytes=1000)
    fleet.bus.send("ann", 0)

    routed = fleet.bus.route(CHARGE, 1, on_full="reject")

    assert routed.sent[0].to == "bob"
    assert "acknowledged" in routed.skipped["ann"]
    with pytest.raises(ChannelFull):
        fleet.bus.route(CHARGE, 2, on_full="reject")
    assert fleet.bus.route(CHARGE, 3, on_full="reject", fallback="support").fallback
    assert fleet.bus.route(CHARGE, 4, on_full="shed").sent[0].shed


def test_an_agent_that_was_just_deleted_is_skipped(
    fleet: Client, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client's copy of the registry may be a second old."""
    fleet.bus.route(CHARGE, 1)
    monkeypatch.setattr(registry_router, "MAX_AGE_S", 3600.0)
    with coordq.connect(url) as other:
        other.engine.run(unregister_agent("ann", delete=True))  # as another process
        other.bus.delete_group("@ann")

    routed = fleet.bus.route(CHARGE, 2)

    assert routed.sent[0].to == "bob"
    assert routed.skipped == {"ann": "it has no mailbox"}


# -- async client and invalid input --------------------------------------------------------------


@pytest.mark.usefixtures("fleet")
async def test_the_async_client_routes_messages(fleet: Client, url: str) -> None:
    """It runs the same operations, also with a custom embedder."""
    async with coordq.connect_async(url) as client:
        routed = await client.bus.route(CHARGE, "hello", top=2, sender="bob")
        assert [one.to for one in routed.sent] == ["ann"]
        with pytest.raises(NoRoute):
            await client.bus.route("sing a song", 1)
        await client.routing.configure(
            embedder=lambda texts: [[1.0, 0.5] for _ in texts], threshold=0.9
        )
        assert len((await client.bus.route("anything", "hello", top=16)).sent) == 3

    assert mailbox_bodies(fleet, "ann") == ["hello", "hello"]


CASES: list[tuple[str, str, tuple[Any, ...], dict[str, Any]]] = [
    ("invalid-arguments", "not int", (17, 1), {}),
    ("invalid-arguments", "is empty", (" ", 1), {}),
    ("payload-too-large", "too long", ("x" * 20_000, 1), {}),
    ("invalid-message", "JSON", (CHARGE, {1, 2}), {}),
    ("payload-too-large", "1,048,576|limit|bytes", (CHARGE, "x" * 2_000_000), {}),
    ("invalid-option", "from 1 to 16", (CHARGE, 1), {"top": 0}),
    ("invalid-option", "from 1 to 16", (CHARGE, 1), {"top": 17}),
    ("invalid-option", "from 1 to 16", (CHARGE, 1), {"top": True}),
    ("invalid-routes", "from -1 to 1", (CHARGE, 1), {"threshold": 2}),
    ("invalid-routes", "from -1 to 1", (CHARGE, 1), {"threshold": "near"}),
    ("invalid-name", "no name", (CHARGE, 1), {"fallback": "no name"}),
    ("invalid-name", "agent name", (CHARGE, 1), {"fallback": ""}),
    ("invalid-name", "agent name", (CHARGE, 1), {"fallback": "*"}),
    ("invalid-topic", "two", (CHARGE, 1), {"fallback": "two..dots"}),
    ("invalid-option", "on_full", (CHARGE, 1), {"on_full": "drop"}),
    ("invalid-time", "timeout", (CHARGE, 1), {"timeout": -1}),
    ("invalid-message", "leave out id=", (CHARGE, 1), {"id": coordq.new_id()}),
    ("invalid-message", "has no 'color'", (CHARGE, 1), {"color": "red"}),
    ("invalid-message", "high", (CHARGE, 1), {"priority": "high"}),
]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("code", "words", "args", "options"), CASES, ids=[str(n) for n in range(len(CASES))]
)
def test_invalid_arguments_are_refused(
    fleet: Client, code: str, words: str, args: tuple[Any, ...], options: dict[str, Any]
) -> None:
    """The error has a code and a message, and nothing is stored."""
    with pytest.raises(CoordqError, match=words) as caught:
        fleet.bus.route(*args, **options)

    assert caught.value.code == code
    assert fleet.bus.channels() == []


def test_a_declared_route_is_skipped_if_its_agent_is_offline_or_unknown(fleet: Client) -> None:
    """A name without a dot is not taken for a topic. The error counts the others."""
    fleet.agents.unregister("support")
    fleet.routing.configure(routes={"support": ["boil an egg"]})
    with pytest.raises(NoRoute, match=r"support, because it is offline and has no stand-in\.$"):
        fleet.bus.route("boil an egg", 1)

    fleet.routing.configure(routes={"ghost": ["boil an egg"], "support": ["boil an egg"]})

    with pytest.raises(NoRoute, match=r"ghost, because no agent .* is registered, and 1 more\.$"):
        fleet.bus.route("boil an egg", 1)


def test_the_topology_is_blamed_only_if_it_has_denied_all_agents(fleet: Client) -> None:
    """Here the message could have been sent, had a breaker been closed."""
    fleet.topology.set("star", ["ann", "bob", "cas"], hub="ann")
    fleet.breakers.open("agent:ann")

    with pytest.raises(NoRoute) as caught:
        fleet.bus.route(CHARGE, 1, sender="cas")

    assert caught.value.facts["skipped"].keys() == {"ann", "bob"}
