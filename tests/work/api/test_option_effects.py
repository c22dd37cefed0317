"""Options of tasks, queues and dead letters, and calls whose items end differently."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.engine import keys
from coordq.errors import WaitTimeout
from tests.fixtures.commands import end


def test_a_requeue_stops_at_its_limit(client: Client, dead_letter: Callable[..., str]) -> None:
    """An operator tries a few before all."""
    for _ in range(3):
        dead_letter()

    assert client.dead_letters.requeue(everything=True, limit=0) == 0
    assert client.dead_letters.requeue(everything=True, limit=2) == 2
    assert client.dead_letters.count() == 1


@pytest.mark.parametrize("method", ["requeue", "purge"])
def test_only_the_dead_letters_among_ids_count(
    client: Client, dead_letter: Callable[..., str], method: str
) -> None:
    """A wrong id in the list neither stops the call nor harms its task."""
    scheduled = client.tasks.enqueue("job", delay=3600)
    ids = [dead_letter(), scheduled.id, coordq.new_id(), dead_letter()]

    assert getattr(client.dead_letters, method)(*ids) == 2
    assert client.dead_letters.count() == 0
    assert scheduled.describe().state == "scheduled"


def test_cancel_many_counts_running_tasks_and_no_ended_ones(client: Client) -> None:
    """A running task is only asked to stop, and the next pass finds it again."""
    ids = [client.tasks.enqueue("job").id for _ in range(4)]
    _, running, succeeded, failed = ids
    client.tasks.claim(running, me="ada")
    end(client, succeeded, "succeeded")
    end(client, failed, "failed")

    assert client.tasks.cancel_many(queue="default") == 2
    states = [client.tasks.get(task_id).state for task_id in ids]
    assert states == ["cancelled", "running", "succeeded", "failed"]


@pytest.mark.parametrize(
    ("switch", "other"), [("fair", "strict_priority"), ("strict_priority", "fair")]
)
def test_a_switch_of_a_queue_stays_until_it_is_set_again(
    client: Client, switch: str, other: str
) -> None:
    """False turns it off, and None leaves it alone."""

    def set_options(**options: Any) -> dict[str, Any]:
        return client.queues.set("mail", **options).to_json()

    set_options(**{switch: True, other: False})

    kept = set_options(max_backlog=9)
    assert (kept[switch], kept[other]) == (True, False)
    changed = set_options(**{switch: False})
    assert (changed[switch], changed["max_backlog"]) == (False, 9)


def test_following_ends_at_the_timeout(client: Client) -> None:
    """Without a worker it would go on for ever."""
    flow = coordq.Flow("report")
    flow.task("job")

    for handle in (client.tasks.enqueue("job"), client.flows.run(flow)):
        with pytest.raises(WaitTimeout):
            list(handle.follow(timeout=0.01))


@pytest.mark.parametrize("retry", [True, False])
def test_a_failed_claim_books_its_cost(client: Client, *, retry: bool) -> None:
    """The provider charges for failures too."""
    client.limits.set("llm", quota="1000/day")
    client.tasks.enqueue("job", limits=["llm"])
    claimed = client.tasks.claim(me="ada", names=["job"])
    assert claimed

    assert claimed.fail("no answer", retry=retry, cost=40) is retry
    assert client.limits.get("llm").spent == pytest.approx(40, abs=1)


@pytest.mark.parametrize("ending", ["succeeded", "cancelled"])
def test_an_ended_task_still_expires_after_a_late_dependent(client: Client, ending: str) -> None:
    """It is kept only while the dependent needs it."""
    parent = client.tasks.enqueue("job")
    if ending == "cancelled":
        parent.cancel()
    else:
        end(client, parent.id, ending)

    dependent = client.tasks.enqueue("job", depends_on=[parent.id])
    if ending == "succeeded":
        end(client, dependent.id, "succeeded")

    key = keys.task(keys.root(client.namespace, 0), parent.id)
    assert client.engine.execute(0, "PTTL", key) > 0
