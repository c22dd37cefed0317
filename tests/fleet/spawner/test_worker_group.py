"""A group keeps its size, restarts what exits, and obeys commands.

Its processes only sleep, which costs far less than the real workers of `test_spawner.py`.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from coordq.engine.async_engine import open_async_engine
from coordq.errors import Conflict, CoordqError, InvalidOption
from coordq.fleet.spawner.autoscaler import ScalingRule
from coordq.fleet.spawner.commands import CommandHandler
from coordq.fleet.spawner.fleet_file import RestartConfig
from coordq.fleet.spawner.launch_spec import LaunchSpec
from coordq.fleet.spawner.redis_gateway import RedisGateway
from coordq.fleet.spawner.worker_group import ChangeNotifier, WorkerGroup
from coordq.work.tasks.queues.calls import NamespaceStats, WorkerView, read_queue
from tests.waiting import wait_until_async

SPEC = LaunchSpec(
    group="web",
    name="shop.web",
    command=("sh", "-c", "exec sleep 600"),
    command_tail=(),
    environment={"PATH": os.defpath},
    folder=Path(),
    size=0,
    restart_policy=RestartConfig(max_restarts=1, initial_delay=0, window=3600),
    drain_s=60,
    start_s=60,
    scaling_rule=ScalingRule(0, 4, scale_up_age_s=5, cooldown_s=0),
    queues=("mail",),
)
Scenario = Callable[[WorkerGroup, CommandHandler], Awaitable[None]]
Play = Callable[[Scenario], None]


@pytest.fixture
def play(redis_url: str, namespace: str) -> Play:
    """Runs a scenario with an empty group, and ends the group's processes afterwards."""

    async def run(scenario: Scenario) -> None:
        async with await open_async_engine(redis_url, namespace=namespace) as engine:
            redis = RedisGateway(engine, name="shop", instance="1", info=dict)
            changes = ChangeNotifier()
            group = WorkerGroup(SPEC, redis=redis, changes=changes, form="text")
            commands = CommandHandler({"web": group}, redis=redis, changes=changes, end=pytest.fail)
            try:
                await scenario(group, commands)
            finally:
                group.resize(0)
                await changes.wait_until(lambda: not group.processes)
                await redis.background.wait()

    return lambda scenario: asyncio.run(run(scenario))


def report(group: WorkerGroup, *, running: int = 0, **queue: Any) -> NamespaceStats:
    """Tells a group that all its processes serve, with four slots each. Returns the statistics."""
    info = {"agents": ["a"], "children": [{"state": "serving"}], "slots": 4, "running": running}
    workers = tuple(
        WorkerView(f"shop.web.{process.number}.{process.pid}-x", 0, info)
        for process in group.processes
    )
    queues = (replace(read_queue("mail", [], -1), **queue),)
    stats = NamespaceStats(queues, running=0, due=0, dead_letters=0, ended=0, workers=workers)
    group.update(stats)
    return stats


def order(commands: CommandHandler, **message: Any) -> asyncio.Task[str]:
    """Starts a command, and ignores its progress."""
    return asyncio.create_task(commands._do(message, lambda _: asyncio.sleep(0)))


def test_a_smaller_group_drains_its_highest_numbers(play: Play) -> None:
    """These exits are no crashes, so nothing is restarted."""

    async def scenario(group: WorkerGroup, _: CommandHandler) -> None:
        group.resize(3)
        assert (group.state(), group.settled) == ("starting", False)
        report(group)
        assert (group.state(), group.settled) == ("running", True)

        group.resize(2)

        assert [process.draining for process in group.processes] == [False, False, True]
        await wait_until_async(lambda: group.settled)
        assert (len(group.processes), group.restarts, group.last_exit) == (2, 0, "")

    play(scenario)


def test_a_process_that_keeps_dying_is_given_up_until_a_reset(play: Play) -> None:
    """The policy allows one restart."""

    async def scenario(group: WorkerGroup, _: CommandHandler) -> None:
        group.resize(1)
        os.kill(group.processes[0].pid, signal.SIGKILL)
        await wait_until_async(lambda: group.restarts and group.processes)
        os.kill(group.processes[0].pid, signal.SIGKILL)
        await wait_until_async(lambda: group.gave_up)
        group.resize(1)
        assert (group.state(), group.has_failed, group.restarts) == ("broken", True, 1)

        group.reset_given_up()
        group.resize(1)

        assert (group.state(), group.gave_up, len(group.processes)) == ("starting", False, 1)

    play(scenario)


def test_a_group_scales_by_its_own_active_queues(play: Play) -> None:
    """Ages come in milliseconds, and the rule has seconds."""

    async def scenario(group: WorkerGroup, _: CommandHandler) -> None:
        def size_after(**load: Any) -> int:
            group.scale(report(group, **load))
            return group.wanted

        assert size_after(oldest_ready_ms=9000, name="other") == 0
        assert size_after(oldest_ready_ms=9000, paused=True) == 0
        assert size_after(oldest_ready_ms=0) == 1
        assert size_after(oldest_ready_ms=4000, running=4) == 1
        assert size_after(oldest_ready_ms=6000, running=2) == 1
        assert size_after(oldest_ready_ms=6000, running=4) == 2
        assert size_after() == 1
        assert size_after(running=1) == 1
        assert size_after() == 0

    play(scenario)


def test_the_cooldown_begins_again_after_work_and_after_shrinking(play: Play) -> None:
    """Otherwise one quiet spell long ago would let a group lose all its workers at once."""

    async def scenario(group: WorkerGroup, _: CommandHandler) -> None:
        group.spec = replace(SPEC, scaling_rule=ScalingRule(0, 4, cooldown_s=3600))
        group.resize(2)
        for running, size in [(4, 2), (0, 1)]:
            group.scale(report(group))
            assert group._too_large_since is not None
            group._too_large_since -= 3600

            group.scale(report(group, running=running))
            group.scale(report(group))

            assert group.wanted == size

    play(scenario)


def test_a_drained_group_stays_empty_until_it_is_scaled(play: Play) -> None:
    """The new size has to be within its range."""

    async def scenario(group: WorkerGroup, commands: CommandHandler) -> None:
        group.resize(1)
        await order(commands, do="drain")
        group.scale(report(group, oldest_ready_ms=9000))
        assert group.state() == "drained"

        with pytest.raises(InvalidOption, match="between 0 and 4"):
            await order(commands, do="scale", sizes={"web": 5})
        scaling = order(commands, do="scale", sizes={"web": 4})
        await wait_until_async(lambda: group.processes)
        report(group)

        assert await scaling == "web has 4"
        assert not group.drained

    play(scenario)


@pytest.mark.parametrize("serves", [True, False])
def test_a_rolling_restart_keeps_the_old_process_until_the_new_one_serves(
    play: Play, *, serves: bool
) -> None:
    """Meanwhile neither a command nor the autoscaler changes the group."""

    async def scenario(group: WorkerGroup, commands: CommandHandler) -> None:
        group.resize(1)
        idle = report(group)
        restart = order(commands, do="restart", rolling=True)
        await wait_until_async(lambda: group.has_starting)
        old, new = group.processes
        group.scale(idle)
        with pytest.raises(Conflict):
            await order(commands, do="scale", sizes={"web": 2})
        assert not old.draining

        if serves:
            report(group)
            await restart
        else:
            os.kill(new.pid, signal.SIGKILL)
            with pytest.raises(CoordqError, match="ended before it served"):
                await restart

        assert group.processes == [new if serves else old]
        assert (group.state(), group.restarts) == ("running", 0)

    play(scenario)


@pytest.mark.parametrize(
    ("message", "advice"),
    [
        ({"do": "scale", "sizes": {}}, "^Say how many workers"),
        ({"do": "scale", "sizes": {"web": -1}}, "a whole number from 0"),
        ({"do": "scale", "sizes": {"web": 1, "mail": 1}}, "no group 'mail'; it has: web"),
        ({"do": "dance"}, "Unknown command"),
    ],
)
def test_a_refused_command_changes_nothing(
    play: Play, message: dict[str, Any], advice: str
) -> None:
    """Not even the valid part of it is carried out."""

    async def scenario(group: WorkerGroup, commands: CommandHandler) -> None:
        with pytest.raises(CoordqError, match=advice):
            await order(commands, **message)
        assert group.state() == "idle"

    play(scenario)


def test_a_plain_restart_ends_all_processes_first(play: Play) -> None:
    """Old and new code must not run at the same time."""

    async def scenario(group: WorkerGroup, commands: CommandHandler) -> None:
        group.resize(2)
        report(group)
        old = list(group.processes)

        restart = order(commands, do="restart")
        await wait_until_async(lambda: group.has_starting)

        assert [process in old for process in group.processes] == [False, False]
        assert group.state() == "restarting"
        report(group)
        assert await restart == "restarted: web"
        status = group.status()
        assert [status[name] for name in ("wanted", "min", "max", "restarts")] == [2, 0, 4, 0]

    play(scenario)


def test_an_ending_fleet_starts_no_process(play: Play) -> None:
    """Nobody would stop it."""

    async def scenario(group: WorkerGroup, commands: CommandHandler) -> None:
        commands.close()
        with pytest.raises(Conflict, match="is ending"):
            await order(commands, do="scale", sizes={"web": 1})
        assert not group.processes

    play(scenario)
