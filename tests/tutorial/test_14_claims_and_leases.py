"""Chapter 14. Claims and leases.

A claim is the exclusive right to run a task, and its lease limits it in time. Workers claim tasks
for you; this chapter does it manually.
"""

from __future__ import annotations

import pytest

from coordq import Client
from coordq.errors import Conflict


def test_a_task_can_be_claimed_by_id(client: Client) -> None:
    """With `expected_version` the claim fails if the task has changed since you read it."""
    seen = client.tasks.enqueue("review", {"document": 7}).get()
    claim = client.tasks.claim(seen.id, expected_version=seen.version, claimant="ada")

    assert (claim.id, claim.attempt) == (seen.id, 1)
    assert client.tasks.get(seen.id).worker == "ada"


def test_the_second_claim_of_a_task_is_a_conflict(client: Client) -> None:
    """Claims use optimistic locking: `Conflict` has the task's current state and version."""
    seen = client.tasks.enqueue("review", {"document": 8}).get()
    client.tasks.claim(seen.id, expected_version=seen.version, claimant="ada")

    with pytest.raises(Conflict) as caught:
        client.tasks.claim(seen.id, expected_version=seen.version, claimant="grace")
    assert (caught.value.state, caught.value.version) == ("running", seen.version + 1)


def test_a_claim_has_a_lease(client: Client) -> None:
    """Workers renew their leases with heartbeats. When a lease expires, the task is requeued."""
    handle = client.tasks.enqueue("review", {"document": 9})
    client.tasks.claim(handle.id, claimant="ada")

    assert 0 < (handle.get().lease_left_ms or 0) <= 10_000
