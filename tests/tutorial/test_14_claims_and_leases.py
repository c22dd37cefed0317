"""Chapter 14. Claims and leases.

A claim is the exclusive right to run a task, and its lease limits it in time. Workers claim tasks
for you; this chapter does it manually, as an agent does that runs outside workers. In a shell the
same steps are `coordq task claim`, `coordq task beat` and `coordq task finish`.
"""

from __future__ import annotations

import pytest

from coordq import Client
from coordq.errors import Conflict, StaleClaim

pytestmark = pytest.mark.integration


def test_a_task_can_be_claimed_by_id(client: Client) -> None:
    """With `expected_version` the claim fails if the task has changed since you read it."""
    seen = client.tasks.enqueue("review", {"document": 7}).get()
    claim = client.tasks.claim(seen.id, expected_version=seen.version, me="ada")

    assert (claim.id, claim.attempt) == (seen.id, 1)
    assert client.tasks.get(seen.id).worker == "ada"


def test_the_second_claim_of_a_task_is_a_conflict(client: Client) -> None:
    """Claims use optimistic locking: `Conflict` has the task's current state and version."""
    seen = client.tasks.enqueue("review", {"document": 8}).get()
    client.tasks.claim(seen.id, expected_version=seen.version, me="ada")

    with pytest.raises(Conflict) as caught:
        client.tasks.claim(seen.id, expected_version=seen.version, me="grace")
    assert (caught.value.state, caught.value.version) == ("running", seen.version + 1)


def test_a_claim_has_a_lease(client: Client) -> None:
    """Workers renew their leases with heartbeats. When a lease expires, the task is requeued."""
    handle = client.tasks.enqueue("review", {"document": 9})
    client.tasks.claim(handle.id, me="ada")

    assert 0 < (handle.get().lease_left_ms or 0) <= 10_000


def test_an_agent_claims_by_role_and_capabilities(client: Client) -> None:
    """Redis chooses the next task that fits, so agents never conflict. Their runs are counted."""
    handle = client.tasks.enqueue("translate", {"word": "cat"}, role="writer", capabilities=["fr"])
    assert client.tasks.claim(me="grace", role="writer", names=["translate"]) is None

    task = client.tasks.claim(
        me="ada", role="writer", capabilities=["fr"], names=["translate"], wait=60
    )
    assert task is not None
    task.progress(1, 2, f"looking up {task.args['word']}")  # renews the lease, as task.beat() does
    task.finish("chat")  # or task.fail(error), or task.release()

    assert handle.result() == "chat"
    assert [(one.name, one.succeeded) for one in client.agents.stats()] == [("ada", 1)]


def test_the_task_of_a_silent_agent_is_back_after_its_lease(client: Client) -> None:
    """The next claim has a greater fence, and the result of the first one is refused."""
    client.tasks.enqueue("proofread")
    silent = client.tasks.claim(me="ada", names=["proofread"], lease=0.1)
    second = client.tasks.claim(me="grace", names=["proofread"], wait=60)

    assert silent is not None
    assert second is not None
    assert second.fence > silent.fence
    with pytest.raises(StaleClaim):
        silent.finish("too late")
