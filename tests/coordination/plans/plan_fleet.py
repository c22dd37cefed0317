"""Replicas of one plan, "p", and direct access to what Redis stores of it."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import redis

import coordq
from coordq.coordination.plans.calls import PlanCursor
from coordq.coordination.plans.replication._sync import storage
from coordq.engine import keys


class PlanFleet(ExitStack):
    """Opens replicas, and closes them at the end."""

    def __init__(self, url: str, namespace: str) -> None:
        super().__init__()
        self.url, self.namespace, self.root = url, namespace, keys.root(namespace, 0)
        self.client = self.enter_context(coordq.connect(url, namespace=namespace))
        self.engine = self.client.engine
        self.redis: Any = self.enter_context(redis.Redis.from_url(url))

    def open(self, me: str, **options: Any) -> coordq.Plan:
        return self.client.plans.open("p", me=me, **options)

    def open_at(self, url: str, me: str, redis_timeout: float = 60) -> coordq.Plan:
        """A replica with a client of its own, such as behind a proxy."""
        client = coordq.connect(url, namespace=self.namespace, redis_timeout=redis_timeout)
        return self.enter_context(client).plans.open("p", me=me)

    def info(self) -> coordq.PlanInfo:
        return self.client.plans.list()[0]

    def cursor(self) -> PlanCursor:
        return storage.load(self.engine, PlanCursor("p", 0)).cursor

    def keys(self, pattern: str = "plan*") -> list[bytes]:
        return sorted(self.redis.keys(self.root + pattern))

    keys_of_shard = keys

    def execute(self, *words: Any) -> Any:
        return self.engine.execute(0, *words)

    def events(self, kind: str) -> list[Any]:
        return [one for one in self.client.events() if one.kind == kind]

    def save(self, pattern: str = "plan*") -> Callable[[], object]:
        """Returns a function that takes Redis back to now, as a failover to a late replica does."""
        each = "for _, key in ipairs(redis.call('KEYS', ARGV[1])) do {} end "
        dump = each.format("all[#all + 1] = key all[#all + 1] = redis.call('DUMP', key)")
        saved = self.redis.eval(f"local all = {{}} {dump} return all", 0, self.root + pattern)
        restore = each.format("redis.call('DEL', key)")
        restore += "for at = 2, #ARGV, 2 do redis.call('RESTORE', ARGV[at], 0, ARGV[at + 1]) end"
        return lambda: self.redis.eval(restore, 0, self.root + pattern, *saved)


def settle(*plans: coordq.Plan) -> coordq.Plan:
    """Lets all hear all, checks that they have one state, and returns the last."""
    for plan in plans * 2:
        plan.sync()
    assert len({plan.digest() for plan in plans}) == 1
    return plans[-1]


def make_cycle(client: coordq.Client, name: str, first: str, second: str) -> None:
    """Makes two items wait for each other, which only concurrent edits can do."""
    with client.plans.open(name, me="one") as one, client.plans.open(name, me="two") as two:
        two.go_offline()
        one[first].add_after(second)
        two[second].add_after(first)


def take(plan: coordq.Plan, *item: str, **options: Any) -> Any:
    """Claims an item that must be free."""
    claim = plan.claim(*item, **options)
    assert claim
    return claim


def do_the_rest(plan: coordq.Plan) -> list[str]:
    """Finishes all items that can be claimed, and returns them in that order."""
    done = []
    while claim := plan.claim():
        done.append(claim.args["item"])
        claim.finish()
    return done
