"""Tests of `coordq agent` and `coordq fleet ping`."""

from __future__ import annotations

import json
import shlex

import pytest

from coordq import Client
from coordq.fleet.agents import calls
from coordq.fleet.agents.model import make_profile
from coordq.work.tasks.calls.heartbeat import HeartbeatRequest, heartbeat
from tests.fixtures.commands import Shell

WORDS = (
    "--role reviewer --capability python --capability http --task review --interests rail "
    "--zone mars"
    " --max-concurrency 3 --weight 2 --stand-ins bob --ttl 5m"
)


def host_agents(client: Client, worker: str, *agents: str) -> None:
    """Register a worker that hosts agents."""
    info = {"worker": worker, "zone": "rack-1", "slots": 4, "running": 1}
    info["agents"] = [{"name": name, "role": "", "tasks": []} for name in agents]
    client.engine.run(heartbeat(0, HeartbeatRequest(worker, json.dumps(info).encode())))
    profiles = {name: make_profile(name, persona="You serve.") for name in agents}
    client.engine.run(calls.set_hosted_agents(worker, profiles))


def test_register_passes_all_options(shell: Shell, client: Client) -> None:
    """Each option reaches the registry."""
    persona = '{"voice": "short"}'

    said = shell.line("agent", "register", "ann", *shlex.split(WORDS), "--persona", persona)

    view = client.agents.get("ann")
    assert said == "agent ann is registered"
    assert (view.role, sorted(view.capabilities), view.tasks) == (
        "reviewer",
        ["http", "python"],
        frozenset({"review"}),
    )
    assert (view.interests, view.zones, view.max_concurrency, view.weight) == (
        "rail",
        ("mars",),
        3,
        2,
    )
    assert (view.stand_ins, view.persona) == (("bob",), {"voice": "short"})
    assert client.agents.heartbeat("ann") == 300


def test_list_shows_the_state_of_agents(shell: Shell, client: Client) -> None:
    """It shows hosted, external and offline agents, and stand-ins."""
    host_agents(client, "w1", "ada")
    shell("agent", "register", "bob", "--role", "reader")
    shell("agent", "register", "eve")
    shell("agent", "unregister", "eve")
    client.agents.set_stand_in("eve", "bob")

    rows = [line.split("\t") for line in shell("agent", "list").stdout.splitlines()[1:]]

    assert rows == [
        ["ada", "-", "hosted by 1", "25%", "rack-1", "-"],
        ["bob", "reader", "external", "0%", "-", "-"],
        ["eve", "-", "offline, stand-in bob", "-", "-", "-"],
    ]
    assert [view["state"] for view in shell.json("agent", "list")] == [
        "hosted",
        "external",
        "offline",
    ]


def test_list_applies_all_filters(shell: Shell) -> None:
    """Words only change the order."""
    shell("agent", "register", "ann", "--capability", "http", "--interests", "rail and road")
    shell(
        "agent",
        "register",
        "bob",
        "--capability",
        "http",
        "--capability",
        "pdf",
        "--interests",
        "rail",
    )

    def names(*words: str) -> list[str]:
        return [view["name"] for view in shell.json("agent", "list", *words)]

    assert names("road", "rail") == ["ann", "bob"]
    assert names("--capability", "http", "--capability", "pdf") == ["bob"]
    assert names("--limit", "1") == ["ann"]
    assert names("--state", "offline") == []
    assert shell.json("agent", "list", "--role", "nobody") == []


def test_show_has_persona_and_stand_in(shell: Shell, client: Client) -> None:
    """Overridden values are shown, too."""
    host_agents(client, "w1", "ada", "bob")
    client.agents.set_stand_in("ada", "bob")
    shell("agent", "update", "ada", "--weight", "3", "--max-concurrency", "2")

    facts = shell("agent", "show", "ada").stdout

    for line in (
        "state\thosted by w1",
        "weight\t3",
        "max concurrency\t2",
        "persona text\tYou serve.",
    ):
        assert line in facts
    assert "current stand-in\tbob for " in facts
    assert shell.json("agent", "show", "ada")["stand_in"]["by"] == "bob"


def test_overrides_are_reset(shell: Shell, client: Client) -> None:
    """The agent's own values apply again."""
    host_agents(client, "w1", "ada", "bob")
    shell("agent", "update", "ada", "--weight", "3")

    assert shell.line("agent", "update", "ada", "--reset", "weight") == ("agent ada is updated")
    assert client.agents.get("ada").weight == 1


@pytest.mark.integration
@pytest.mark.parametrize(
    ("words", "code"),
    [
        ("show nobody", 3),
        ("unregister nobody", 3),
        ("unregister ada", 5),
        ("unregister bob --forget", 2),
        ("update ada", 2),
        ("update ada --weight 0", 2),
        ("update nobody --weight 1", 3),
        ("update ada --weight 2 --expected-version 9", 5),
        ("update ada --reset colour", 2),
        ("register ada", 5),
        ("register 'a b'", 2),
        ("register eve --persona '{'", 2),
        ("register eve --expected-version 3", 5),
        ("register eve --ttl soon", 2),
        ("list --max-load 2", 2),
        ("list --state lost", 2),
        ("fnid", 2),
    ],
)
def test_bad_input_is_refused(shell: Shell, client: Client, words: str, code: int) -> None:
    """The exit code is 2 for usage, 3 for not found and 5 for refused; there is no traceback."""
    host_agents(client, "w1", "ada")
    client.agents.register("bob")
    client.agents.unregister("bob")

    result = shell("agent", *shlex.split(words))

    assert result.exit_code == code, result.stderr
    assert result.stderr
    assert "Traceback" not in result.stderr


def test_ping_names_workers_that_do_not_reply(shell: Shell, client: Client) -> None:
    """The exit code is 1."""
    assert shell("fleet", "ping").exit_code == 0
    host_agents(client, "w1", "ada")

    result = shell("fleet", "ping", "--timeout", "0.1s")

    assert result.exit_code == 1
    row = result.stdout.splitlines()[-1]
    assert row.split("\t") == ["ada", "hosted", "0", "-", "-", "w1"]
    assert shell("fleet", "ping", "--timeout", "2m").exit_code == 2
