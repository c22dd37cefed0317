"""Tests which queues and tasks a child claims from."""

from __future__ import annotations

import random
from collections import Counter

from coordq.engine import keys
from coordq.work.worker.child.claiming.claim_filter import (
    AgentCapabilities,
    ClaimFilter,
    served_queues,
)

READER = AgentCapabilities(frozenset({"read", "parse"}), "reader", frozenset({"http", "gpu"}))
WRITER = AgentCapabilities(frozenset({"write"}), "", frozenset())
ROOT = keys.root("ns", 0)


def claim_filter(*queues: tuple[str, int | None]) -> ClaimFilter:
    return ClaimFilter([READER, WRITER], queues or (("default", 1),), rng=random.Random(7))


def test_new_children_begin_with_different_queues() -> None:
    """With `--max-tasks-per-child 1`, every claim is the first one of its child."""
    queues = (("a", 1), ("b", 1))
    children = [ClaimFilter([READER], queues, rng=random.Random(seed)) for seed in range(20)]

    assert {child.queue_order for child in children} == {"a b", "b a"}


def test_weights_decide_how_often_a_queue_is_first() -> None:
    """With `--queues a:3,b`, b comes first once in four times."""
    weighted = claim_filter(("a", 3), ("b", 1))

    firsts = Counter(weighted.queue_order.split()[0] for _ in range(4000))

    assert 0.70 < firsts["a"] / 4000 < 0.80


def test_every_claim_asks_for_all_queues() -> None:
    """Weights change the order only."""
    weighted = claim_filter(("a", 3), ("b", 1), ("c", 9))

    assert all(sorted(weighted.queue_order.split()) == ["a", "b", "c"] for _ in range(50))


def test_only_routes_that_an_agent_can_serve_are_used() -> None:
    """A task that requires a role must not be claimed by an agent without it."""
    filter_ = claim_filter()

    filter_.update_routes(["read@reader+gpu", "write@reader", "read@+tpu", "other@"], version=4)

    assert filter_.routes.split() == ["parse", "read", "read@reader+gpu", "write"]
    assert filter_.routes_version == 4


def test_worker_waits_for_the_wakeup_keys_of_all_its_queues_and_routes() -> None:
    """Otherwise some tasks would be found only by the next regular claim, seconds later."""
    found = claim_filter(("a", 1), ("b", 1)).wakeup_keys(ROOT)

    expected = {
        keys.marker(ROOT, queue, task) for queue in "ab" for task in ("read", "parse", "write")
    }
    assert expected <= set(found)


def test_queues_default_to_those_of_the_tasks() -> None:
    """A task that is defined with queue="mail" is served without `--queues mail`."""
    assert served_queues((), ["mail", "default", "mail"]) == (("default", 1), ("mail", 1))
    assert served_queues((("only", 2),), ["mail"]) == (("only", 2),)
