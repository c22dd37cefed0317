"""Each process has a consumer group of its own for a fan-out listener."""

from __future__ import annotations

from typing import Any

import pytest

from coordq import Agent, Client, connect_async
from coordq.engine import keys
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.fleet.bus.calls.listener_registry import group_version, register_listeners
from coordq.fleet.bus.listeners.heartbeat import ListenerHeartbeat
from coordq.testing import InProcessWorker
from tests.waiting import wait_until


def test_processes_do_not_share_a_group_whose_name_is_too_long(client: Client) -> None:
    """A long group or host name leaves no room for the part that tells processes apart."""
    agent, heard = Agent("cache"), list[int]()

    @agent.on("news", fanout=True, group="g" * 98)
    async def invalidate(body: int) -> None:
        heard.append(body)

    with InProcessWorker(client, agent), InProcessWorker(client, agent):
        wait_until(lambda: client.bus.publish("news", 0).receivers == 2)
        client.bus.publish("news", 1)
        wait_until(lambda: heard.count(1) == 2)


@pytest.mark.parametrize("lost", ["membership", "group"])
async def test_a_worker_registers_again_what_redis_has_lost(url: str, lost: str) -> None:
    """A lost membership shows at each renewal, and a lost group at the occasional full one."""
    version = group_version(ConsumerGroup("g", ("t.*",)), [])
    async with connect_async(url) as client:
        no_children: Any = None
        heartbeat = ListenerHeartbeat(
            client.engine, worker="w", child_pool=no_children, may_restart=True
        )
        heartbeat._joined[0].add(version)
        if lost == "group":
            await client.engine.run(register_listeners(0, "w", version, "join"))
            await client.engine.execute(0, "DEL", f"{keys.root(client.namespace, 0)}bus:groups")

        await heartbeat._renew(0, full=lost == "group")

        assert [view.name for view in await client.bus.groups()] == ["g"]
