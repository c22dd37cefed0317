"""Stores what links tasks, shards and listeners, for the fuzz test, and makes its readers."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from coordq import Client
from coordq.base.ids import child_id, shard_of
from coordq.errors import NotFound, StaleClaim, suppress_errors
from coordq.fleet.bus.calls import listener_registry as registry
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.work.replay.context_protocols import SpawnRequest
from coordq.work.replay.spawn_calls import announce_spawn, as_spawn, keep_tasks
from coordq.work.tasks.audit._sync.api import Audit
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.enqueue import enqueue
from coordq.work.tasks.calls.question_cycle import HeldResource, QuestionWait, find_question_cycle
from coordq.work.tasks.shards.calls import claim_permitted, grant_permits
from tests.work.shard_client import claim_request, task_request
from tests.work.tasks.shards.sharded_namespace import ShardedNamespace

Readers = dict[str, Callable[[], object]]
KINDS = (
    *("outbox:*", "outboxes", "outbox-numbers", "remote-waits:*", "children:*"),
    *("permit:*", "permit-request:*", "limit-remote:*", "limit-invited:*", "limit-waiting:*"),
    *("needs:*", "needed-by:*", "spawned:*", "signal:*", "signal-value:*", "checkpoint:*"),
    *("unread-signals:*", "failed-receiver:*"),
    *("bus:delivery-log", "bus:group-versions:*", "bus:group-members:*", "bus:question-waits:*"),
)
"""Patterns of the keys that `store` makes."""


def store(shards: ShardedNamespace) -> Readers:
    """Stores some of each kind, and returns who reads them."""
    readers = _store_messages(shards.client) | _store_signals(shards) | _store_waits(shards)
    readers |= _store_permits(shards) | _store_unread_signals(shards)
    readers["audit"] = lambda: Audit(shards.client.engine, 1).run()
    readers["other tasks"] = partial(_run_other_tasks, shards)
    return readers


def _start(shards: ShardedNamespace, shard: int) -> Claim:
    return shards[shard].claim_by_id(shards[shard].enqueue(), lease_ms=3_600_000)


def _wait(shards: ShardedNamespace, waiter: Claim, **wait: object) -> None:
    shards.finish(waiter, "suspend", json.dumps({"key": "k", **wait}).encode())


def _run_other_tasks(shards: ShardedNamespace) -> None:
    """Damage must not cut two shards off from each other."""
    waiter, other = _start(shards, 1), _start(shards, 0)
    _wait(shards, waiter, kind="tasks", ids=[other.id])
    shards.finish(other)
    assert shards.state(waiter.id) == "ready"


def _spawn(shards: ShardedNamespace, parent: Claim, shard: int) -> None:
    child = SpawnRequest("child", {}, str(shard), has_key=True, after=(), options={})
    task_id = child_id(parent.id, child.key, shard)
    with suppress_errors("spawn-key-reused", StaleClaim):
        if shard != shard_of(parent.id):
            shards[0].run(announce_spawn(parent.key, child, task_id))
            shards.deliver()
        call = enqueue(task_request("child", id=task_id))
        shards[0].run(as_spawn(call, parent.key, child, task_id))


def _store_waits(shards: ShardedNamespace) -> Readers:
    parent, waiter, other = (_start(shards, shard) for shard in (1, 1, 0))
    for shard in (0, 1):
        _spawn(shards, parent, shard)
    shards[0].run(keep_tasks(waiter.key, [other.id]))
    _wait(shards, waiter, kind="tasks", ids=[other.id])
    shards.deliver()

    def end_all() -> None:
        for shard in (0, 1):
            _spawn(shards, parent, shard)
        shards[1].make_due(f"o{waiter.id}")
        shards[1].promote()
        shards.finish(other)
        shards.deliver()
        for one in (parent, waiter):
            shards.client.tasks.cancel(one.id)
        shards.finish(parent, "failed")
        shards[1].delete(parent.id, waiter.id)
        shards.deliver()

    return {"waits": end_all}


def _store_unread_signals(shards: ShardedNamespace) -> Readers:
    def send(key: str) -> str:
        task = "chat", None, {"unique": key, "queue": "chats"}
        return shards.client.tasks.signal_with_start(task, "message").id

    def start(task_id: str) -> Claim:
        return shards[shard_of(task_id)].claim_by_id(task_id, lease_ms=3_600_000)

    waiting, returning, failing = (start(send(key)) for key in "abc")
    shards.finish(failing, "failed")

    def read_all() -> None:
        _wait(shards, waiting, kind="signal", name="message")
        shards.finish(returning)
        for key in "abc":
            with suppress_errors("unrecognized-data"):  # the sender has to learn of it
                shards.client.tasks.why(send(key))

    return {"unread signals": read_all}


def _store_permits(shards: ShardedNamespace) -> Readers:
    shards.client.limits.set("api", concurrency=3)
    ids = [shards[1].enqueue(limits=["api"], cost=2) for _ in range(6)]
    first, second, third = shards.claim(1, 5)
    shards.finish(first)
    shards.deliver()
    requests = shards[1].claim(1).permit_requests
    shards.finish(second)

    def use_permits() -> None:
        shards.client.limits.list()
        shards.client.tasks.why(ids[-2])
        verdicts = shards[0].run(grant_permits(requests))
        shards[1].run(claim_permitted(1, claim_request(), verdicts))
        shards.finish(third)
        shards.skip_time()
        shards.claim_all()

    return {"permits": use_permits}


def _store_signals(shards: ShardedNamespace) -> Readers:
    shards.client.tasks.signal("paid", {"amount": 1}, ttl=3600)
    first, second = _start(shards, 0), _start(shards, 0)
    _wait(shards, first, kind="signal", name="paid")
    first = shards[0].claim_by_id(first.id)

    def take_signals() -> None:
        for one in (first, second):
            _wait(shards, one, kind="signal", name="paid", key="next")
        shards.client.tasks.signal("paid", 2, ttl=3600)
        assert shards[0].state(second.id) == "ready"

    return {"signals": take_signals}


def _store_messages(client: Client) -> Readers:
    run, shards = client.engine.run, range(client.engine.shards)
    old, new = (
        registry.group_version(
            ConsumerGroup("readers", (topic,)), [registry.RegisteredListener("r", "", [topic])]
        )
        for topic in ("news", "sports")
    )

    def ask(agent: str, other: str) -> None:
        wait = QuestionWait(agent, agent, agent, "", [other])
        run(find_question_cycle(wait, [HeldResource(agent)], 1))

    def deploy() -> None:
        for shard in shards:
            run(registry.register_listeners(shard, "new", new, "join"))
            run(registry.renew_listeners(shard, "new", [new]))
            run(registry.get_listeners(shard, "readers"))
        with client.bus.subscribe("sports", group="readers") as sports:
            client.bus.publish("sports", {})
            assert sports.receive_many(10, 60)

    def prove_delivery() -> None:
        with suppress(NotFound):
            client.bus.delivery(message.id)

    for shard in shards:
        run(registry.register_listeners(shard, "old", old, "join"))
    with client.bus.subscribe("news", group="others") as news:
        message = client.bus.publish("news", {})
        news.receive_many(1, 60)[0].reject("no")
    ask("ann", "bob")
    key = f"cq:{{{client.engine.namespace}.0}}:bus:question-waits:ann"
    client.engine.execute(0, "ZUNIONSTORE", key, 1, key, "WEIGHTS", 2)  # it stays fresh
    return {"delivery": prove_delivery, "deploy": deploy, "question": partial(ask, "bob", "ann")}
