"""Chapter 45: a team remembers a failed deploy, and finds it before the next.

`client.memory` outlives the agents that write to it. It needs no model, worker or supervisor.
"""

import pytest

import coordq
from coordq import Client, ExpertVote

pytestmark = pytest.mark.integration

LESSON = "The deploy of billing failed: its migration locked the invoices table"


def test_ada_writes_down_what_went_wrong(url: str) -> None:
    """The lesson is for her team, the note is her own. Then she is gone."""
    with coordq.connect(url) as client:
        ada = client.memory.using(me="ada", team="ops")
        lesson = ada.add(LESSON, importance=0.9, tags=["incident"], scope="team")
        note = ada.add("Rolling billing back", type="working", scope="agent", ttl=600)
        tried = ["retry: locked again", "migrate in batches"]
        ada.trace("release-41", tried, "batches of 1,000 rows", success=True, duration_ms=540_000)

    assert lesson.created
    assert (lesson.entry.tier, note.entry.tier) == ("warm", "hot")


def test_the_same_lesson_is_kept_once(client: Client) -> None:
    """Bob saw it too. That is counted, and makes no duplicate."""
    again = client.memory.using(me="bob", team="ops").add(LESSON.lower(), scope="team")

    assert (again.created, again.entry.count, again.entry.author) == (False, 2, "ada")


def test_the_team_decides_and_keeps_the_dissent(client: Client) -> None:
    """Each vote stays with its reason."""
    votes = [
        ExpertVote("ada", agrees=True, reason="no long locks"),
        ExpertVote("bob", agrees=True),
        ExpertVote("eve", agrees=False, reason="too slow for small tables"),
    ]
    client.memory.consensus("Run all migrations in batches", votes, rationale="release 41")

    (decision,) = client.memory.search_consensus("migration", min_agreement=0.6)
    assert (decision.votes_for, decision.dissent) == (2, (votes[2],))


def test_a_new_agent_asks_before_the_next_deploy(client: Client) -> None:
    """Cy finds the team's lesson and what helped, but not Ada's own note."""
    cy = client.memory.using(me="cy", team="ops")

    (lesson,) = cy.search("anything to know before deploying billing?")
    (trace,) = cy.search(lesson.content, type="refinement_trace")

    assert lesson.content == LESSON
    assert trace.data["final_result"] == "batches of 1,000 rows"


def test_what_is_no_longer_true_is_superseded_or_forgotten(client: Client) -> None:
    """A superseded entry is only hidden from searches; a forgotten one is gone."""
    ops = client.memory.using(team="ops")
    (old,) = ops.search("billing")

    new = ops.supersede(old.id, "Billing deploys are safe since they migrate in batches")

    assert [entry.id for entry in ops.search("billing")] == [new.id]
    assert ops.get(old.id).superseded_by == new.id
    assert ops.forget(old.id)
