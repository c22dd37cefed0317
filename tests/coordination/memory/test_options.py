"""Each option of the memory reaches the entry or narrows the answer."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest

from coordq import Client
from coordq.coordination.memory.model import new_entry
from coordq.coordination.memory.tiers.retention import surplus
from coordq.coordination.memory.work_history.model import rule_matches

pytestmark = pytest.mark.integration


def test_traces_decisions_and_solutions_keep_their_options(client: Client) -> None:
    """An entry that loses its scope is shown to everybody."""
    memory = client.memory
    options: dict[str, Any] = {"importance": 0.9, "scope": "team:red"}
    memory.trace("t1", 2, "fine", success=True, duration_ms=5, tags=["trace"], **options)
    memory.consensus("ship", {"for": 1}, tags=["vote"], **options)
    memory.add_solution("disk full", "delete logs", **options)

    stored = {(*entry.tags, entry.importance) for entry in memory.list("team:red").entries}

    assert stored == {("trace", 0.9), ("vote", 0.9), ("solution", 0.9)}


def test_a_search_for_decisions_applies_each_option(client: Client) -> None:
    """An agreement of exactly the minimum is enough."""
    client.memory.consensus("ship", {"for": 3, "against": 1}, tags=["release"])
    client.memory.consensus("wait", {"for": 1, "against": 1})
    hidden = client.memory.consensus("hire", {"for": 1}, scope="team:red")

    def decisions(**options: Any) -> list[str]:
        return sorted(record.decision for record in client.memory.search_consensus(**options))

    assert decisions() == ["ship", "wait"]
    assert decisions(tags=["release"]) == decisions(min_agreement=0.75) == ["ship"]
    assert len(decisions(limit=1)) == 1
    assert decisions(scope="team:red", count_use=False) == ["hire"]
    assert client.memory.get(hidden.id).uses == 0
    assert decisions(scope="team:red") == ["hire"]
    assert client.memory.get(hidden.id).uses == 1


def test_solutions_are_limited(client: Client) -> None:
    """They go into a prompt."""
    for solution in ("delete logs", "buy more", "compress", "move away"):
        client.memory.add_solution("disk full", solution)

    assert len(client.memory.solutions("disk full")) == 3
    assert len(client.memory.solutions("disk full", limit=2)) == 2


def test_an_export_has_only_the_scope_that_is_asked_for(client: Client) -> None:
    """A tenant's export must not contain the entries of another."""
    for tenant in ("acme", "other"):
        client.memory.add(tenant, scope=f"tenant:{tenant}")

    for lines in (client.memory.export("tenant:acme"), client.memory.using(tenant="acme").export()):
        assert [json.loads(line)["content"] for line in lines] == ["acme"]


def test_a_rule_keeps_its_options_and_needs_all_to_match(client: Client) -> None:
    """The recorder reads the rule from Redis."""
    client.memory.using("ops").set_rule(
        "mail",
        ["cancelled"],
        task="send*",
        queue="mail",
        importance=0.8,
        tags=["smtp"],
        scope="team:red",
    )

    (rule,) = client.memory.rules()

    assert (rule.importance, rule.tags, rule.scope) == (0.8, ("smtp",), "team:red")
    assert (rule.namespace, rule.payloads) == ("ops", False)
    assert rule_matches(rule, "cancelled", task="send_all", queue="mail")
    assert not rule_matches(rule, "failed", task="send_all", queue="mail")
    assert not rule_matches(rule, "cancelled", task="resend", queue="mail")
    assert not rule_matches(rule, "cancelled", task="send_all", queue="default")


@pytest.mark.parametrize(
    ("max_entries", "max_bytes", "dropped"),
    [(3, 30, []), (2, 30, [0.1]), (3, 29, [0.1]), (3, 10, [0.5, 0.1])],
)
def test_the_weakest_entries_are_the_surplus(
    client: Client, max_entries: int, max_bytes: int, dropped: list[float]
) -> None:
    """A tier that is exactly full loses nothing."""
    entry = client.memory.get(client.memory.add("note").id)
    sized = [(replace(entry, importance=importance), 10) for importance in (0.5, 0.1, 0.9)]

    weakest = surplus(sized, entry.used_ms, max_entries, max_bytes)

    assert [entry.importance for entry in weakest] == dropped


def test_changing_a_rule_keeps_what_is_left_out(client: Client) -> None:
    """Otherwise a new importance would make it record the failures of all tasks."""
    client.memory.set_rule("deploys", ["succeeded"], task="deploy_*", tags=["ops"], payloads=True)

    rule = client.memory.set_rule("deploys", importance=0.9, payloads=False)

    assert (rule.events, rule.task, rule.tags) == (("succeeded",), "deploy_*", ("ops",))
    assert (rule.importance, rule.payloads) == (0.9, False)


@pytest.mark.parametrize(("max_entries", "max_bytes", "loser"), [(5, 999, "many"), (9, 200, "big")])
def test_the_tenant_with_the_most_of_what_is_short_loses(
    max_entries: int, max_bytes: int, loser: str
) -> None:
    """The weakest entry of all belongs to somebody else."""
    held = [("small", 0.1, 1), *[("many", 1, 1)] * 3, *[("big", 1, 100)] * 2]
    sized = [
        (new_entry("note", scope=f"tenant:{tenant}", importance=importance), size)
        for tenant, importance, size in held
    ]

    assert [one.scope for one in surplus(sized, 0, max_entries, max_bytes)] == [f"tenant:{loser}"]
