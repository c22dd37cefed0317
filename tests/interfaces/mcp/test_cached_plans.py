"""The server keeps replicas of plans between calls, and no caller can tell."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from random import Random
from typing import Any

import pytest

import coordq
from coordq.coordination.plans.cached_copy import cached_copy
from coordq.coordination.plans.cached_plan import cached_plan
from coordq.coordination.plans.replication import replica_cache
from coordq.coordination.plans.tasks.claim_order import ClaimOrder
from coordq.coordination.plans.tasks.model import RESTRICTED_EDITOR
from coordq.coordination.plans.tasks.readiness import waiting_items
from coordq.errors import Conflict, CoordqError
from coordq.interfaces.mcp.runner import ToolRunner
from tests.coordination.plans.item_reads import calls_of, item_reads
from tests.coordination.plans.plan_fleet import PlanFleet
from tests.interfaces.mcp.in_process import CALLERS, ToolCaller
from tests.waiting import wait_until_async

pytestmark = pytest.mark.integration

SIZE = 1500


@pytest.fixture
def fleet(redis_url: str, namespace: str) -> Iterator[PlanFleet]:
    with PlanFleet(redis_url, namespace) as made:
        yield made


def connect(fleet: PlanFleet) -> Any:
    return coordq.connect_async(fleet.url, namespace=fleet.namespace)


@asynccontextmanager
async def serving(fleet: PlanFleet) -> AsyncIterator[ToolCaller]:
    """A server, as the registered agent ada sees it."""
    runner = ToolRunner(partial(connect, fleet), read_only=False)
    try:
        call = ToolCaller(runner, CALLERS["ada"])
        await call("agent_register")
        yield call
    finally:
        await runner.close()


def stored(fleet: PlanFleet) -> list[bytes]:
    return list(map(fleet.redis.dump, fleet.keys()))


async def shown(call: ToolCaller) -> dict[str, str]:
    return {item["id"]: item["status"] for item in (await call("plan_show", plan="p"))["items"]}


async def test_later_calls_read_few_items(fleet: PlanFleet) -> None:
    async with serving(fleet) as call:
        with fleet.open("lead") as plan:
            plan.update({f"i{n}": {"after": [f"i{n - 1}"] if n else []} for n in range(SIZE)})

        async def work(new: str) -> None:
            await call("plan_edit", plan="p", items={new: {"after": ["i0"]}})
            claim = await call("task_claim", plan="p")
            await call("task_finish", token=claim["token"], result="ok")
            await call("plan_show", plan="p", limit=5)

        await work("a")
        with item_reads() as reads:
            await work("b")

        assert len(reads) < SIZE
        assert (await call("plan_show", plan="p"))["counts"] == {"done": 2, "todo": SIZE}


async def test_showing_a_plan_changes_nothing(fleet: PlanFleet) -> None:
    """The stored item is behind its task, and the server has a replica that could update it."""
    async with serving(fleet) as call:
        await call("plan_edit", plan="p", items={"a": {}})
        claim = await call("task_claim", plan="p")
        assert await shown(call) == {"a": "running"}
        await call("task_finish", token=claim["token"], result="ok")
        before = stored(fleet)

        assert await shown(call) == {"a": "done"}
        assert stored(fleet) == before


@pytest.mark.parametrize("how", ["deleted", "lost"])
async def test_a_plan_that_is_gone_stays_gone(fleet: PlanFleet, how: str) -> None:
    async with serving(fleet) as call:
        await call("plan_edit", plan="p", items={"old": {}})
        await shown(call)
        if how == "deleted":
            fleet.client.plans.delete("p")
        else:
            fleet.redis.delete(*fleet.keys())

        assert "plan-not-found" in await call.error("task_claim", plan="p")
        assert fleet.client.plans.list() == []
        await call("plan_edit", plan="p", items={"new": {}})
        assert await shown(call) == {"new": "todo"}


async def test_erased_items_are_gone_at_once(fleet: PlanFleet) -> None:
    async with serving(fleet) as call:
        with fleet.open("lead") as plan:
            plan.add("a", options={"tenant": "acme"})
        await call("plan_edit", plan="p", items={"b": {}})
        await shown(call)

        fleet.client.tenants.erase("acme")

        assert await shown(call) == {"b": "todo"}
        assert (await call("task_claim", plan="p"))["item"]["id"] == "b"


async def test_callers_do_not_share_a_replica(fleet: PlanFleet) -> None:
    """Only the edits of a restricted token carry its mark, even if another caller uses its name."""
    async with serving(fleet) as call:
        await call.of("narrow")("plan_edit", plan="p", items={"a": {}})
        with fleet.open("lead") as plan:
            plan.register(RESTRICTED_EDITOR).set("")

        await call.of("shared")("plan_edit", plan="p", items={"b": {}}, agent="narrow")
        await call.of("shared")("plan_edit", plan="p", items={"c": {}}, agent="cy")

        copy = fleet.client.plans.get("p")
        assert copy.register(RESTRICTED_EDITOR).get() == ""
        assert copy.history("c")[0].by == "cy"


async def test_permissions_are_checked_on_each_call(fleet: PlanFleet) -> None:
    async with serving(fleet) as call:
        narrow = call.of("narrow")
        await narrow("plan_edit", plan="p", items={"a": {}})
        await shown(narrow)

        with fleet.open("lead") as plan:
            plan.add("b", options={"tenant": "acme"})

        assert "permission-denied" in await narrow.error("plan_show", plan="p")
        assert "permission-denied" in await narrow.error("plan_edit", plan="p", items={"c": {}})


async def test_a_waiting_claim_checks_new_items(fleet: PlanFleet) -> None:
    """A tenant's item arrives while a restricted token pauses between two attempts."""
    with fleet.open("lead") as plan:
        plan.add("other", role="ops")
        plan.sync()
        async with serving(fleet) as call:
            narrow = call.of("narrow")
            await narrow("agent_register")
            with calls_of(ClaimOrder.take) as attempts:
                waiting = asyncio.create_task(narrow.error("task_claim", plan="p", wait=20))
                await wait_until_async(lambda: attempts)
            plan.add("secret", options={"tenant": "acme"})
            plan.sync()

            assert "permission-denied" in await waiting
            assert fleet.client.plans.get("p")["secret"].task_id is None


async def test_the_least_recently_used_replica_is_dropped(fleet: PlanFleet) -> None:
    async with connect(fleet) as server:
        await (await server.plans.open("p", me="lead")).close()

        async def replica_of(caller: object) -> object:
            async with cached_plan(server, "p", me="ada", caller=caller) as plan:
                return plan

        busy, idle = await replica_of("busy"), await replica_of("idle")
        for caller in range(replica_cache.CACHED_MAX):
            await replica_of(caller)
            assert await replica_of("busy") is busy

        assert await replica_of("idle") is not idle
        assert len(server.plans._open_plans.get().cache) == replica_cache.CACHED_MAX


async def test_replicas_expire_on_an_idle_server(
    fleet: PlanFleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving(fleet) as call:
        server = await call.runner.client()
        monkeypatch.setattr(replica_cache, "CACHED_S", 0.01)
        await call("plan_edit", plan="p", items={"a": {}})
        await shown(call)

        await wait_until_async(lambda: len(server.plans._open_plans.get().cache) == 0)
        assert await shown(call) == {"a": "todo"}


@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
async def test_a_cached_copy_equals_a_new_copy(fleet: PlanFleet, seed: int) -> None:
    """Tasks end while no replica is open, so the copy shows states that no edit has stored."""
    async with connect(fleet) as server:
        random = Random(seed)
        claims = []
        for _ in range(60):
            name = random.choice("abc")
            action = random.choice(["claim", "claim", "end", "end", "reopen", "remove", "detach"])
            if action == "end" and claims:
                claim = claims.pop(random.randrange(len(claims)))
                with suppress(CoordqError):
                    await random.choice([claim.finish, claim.finish, claim.release])()
            else:
                async with await server.plans.open("p", me="ada", trim_after=40) as plan:
                    with suppress(Conflict):
                        if name not in plan:
                            plan.add(name, after=["a"] if name == "c" else [])
                        elif action == "claim":
                            claims += filter(None, [await plan.claim(name)])
                        elif action == "reopen":
                            plan[name].update(status="todo")
                        elif action == "remove":
                            plan.remove(name)
                        elif action == "detach":
                            await plan.detach(name)
            new = await server.plans.get("p")
            async with cached_copy(server, "p") as kept:
                assert kept.to_dict() == new.to_dict()
                assert (kept.digest(), kept.conflicts()) == (new.digest(), new.conflicts())
                assert waiting_items(kept) == waiting_items(new)
