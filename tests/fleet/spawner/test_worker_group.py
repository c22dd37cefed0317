"""A group keeps its size, restarts what exits, and obeys commands.

Its processes only wait, which costs far less than the real workers of `test_spawner.py`.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

from coordq.engine.async_engine import open_async_engine
from coordq.errors import Conflict, CoordqError, InvalidOption
from coordq.fleet.demand.model import Demand
from coordq.fleet.spawner.autoscaler import ScalingRule
from coordq.fleet.spawner.commands import CommandHandler
from coordq.fleet.spawner.fleet_file import RestartConfig
from coordq.fleet.spawner.launch_spec import LaunchSpec
from coordq.fleet.spawner.redis_gateway import RedisGateway
from coordq.fleet.spawner.worker_group import ChangeNotifier, WorkerGroup
from coordq.work.tasks.queues.calls import NamespaceStats, WorkerView
from tests.waiting import wait_until_async

WAIT_FOR_SPAWNER = 'exec head -c 1 "/dev/fd/${3%,*}" > /dev/null'
"""Exits when the spawner says that it is surplus, as an idle worker does."""
SPEC = LaunchSpec(
    group="web",
    name="shop.web",
    command=("sh", "-c", WAIT_FOR_SPAWNER),
    command_tail=(),
    environment={"PATH": os.defpath},
    folder=Path(),
    first_folder=Path.cwd(),
    size=0,
    restart_policy=RestartConfig(max_restarts=1, initial_delay=0, window=3600),
    drain_s=60,
    start_s=60,
    scaling_rule=ScalingRule(0, 4, scale_up_age_s=0, cooldown_s=0, slots=4),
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
            group._is_declaring = False
            commands = CommandHandler(
                {"web": group},
                redis=redis,
                changes=changes,
                end=pytest.fail,
                is_file_edited=lambda: False,
            )
            try:
                await scenario(group, commands)
            finally:
                group.drain()
                await changes.wait_until(lambda: not group.processes)
                await redis.background.wait()

    return lambda scenario: asyncio.run(run(scenario))


def report(group: WorkerGroup, *, running: Sequence[int] = (0, 0, 0, 0), **counters: int) -> None:
    """Tells a group that all its processes serve, and how many tasks each of them runs."""
    info = {"agents": ["a"], "children": [{"state": "serving"}], **counters}
    workers = tuple(
        WorkerView(f"shop.web.{process.number}.{process.pid}-x", 0, info | {"running": tasks})
        for process, tasks in zip(group.processes, running, strict=False)
    )
    group.update(NamespaceStats((), running=0, due=0, dead_letters=0, ended=0, workers=workers))


def demand(*, startable: int = 0, running: int = 0) -> Demand:
    return Demand(running={"mail": running}, startable={"mail": startable})


def order(commands: CommandHandler, **message: Any) -> asyncio.Task[str]:
    """Starts a command, and ignores its progress."""
    return asyncio.create_task(commands._do(message, lambda _: asyncio.sleep(0)))


def test_a_smaller_group_stops_its_idle_processes(play: Play) -> None:
    """These exits are no crashes, so nothing is restarted."""

    async def scenario(group: WorkerGroup, _: CommandHandler) -> None:
        group.resize(3)
        assert (group.state(), group.settled) == ("starting", False)
        report(group, running=[1, 0, 1])
        assert (group.state(), group.settled) == ("running", True)

        group.resize(2)

        assert [process.draining for process in group.processes] == [False, True, False]
        await wait_until_async(lambda: group.settled)
        assert (len(group.processes), group.restarts, group.last_exit) == (2, 0, "")
        group.resize(3)
        assert [process.number for process in group.processes] == [1, 3, 2]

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


def test_tasks_that_run_elsewhere_do_not_count_for_a_group(play: Play) -> None:
    """Otherwise each machine would keep workers for the tasks of all machines."""

    async def scenario(group: WorkerGroup, _: CommandHandler) -> None:
        def size_after(seen: Demand, running_here: int = 0) -> int:
            report(group, running=[running_here])
            group.scale(seen)
            return group.wanted

        assert size_after(demand(running=50)) == 0
        assert size_after(demand(startable=1, running=50)) == 1
        assert size_after(demand(startable=1, running=50), running_here=1) == 1
        assert size_after(demand(running=50), running_here=1) == 1
        assert size_after(demand(running=50)) == 0

    play(scenario)


def test_only_the_messages_of_its_own_listeners_keep_a_group(play: Play) -> None:
    """Also those that end too quickly to be seen, but none that is held elsewhere or delayed."""

    async def scenario(group: WorkerGroup, _: CommandHandler) -> None:
        def size_after(*, running: int, ended: int) -> int:
            report(group, messages_running=running, messages_ended=ended)
            group.scale(Demand({}, {}, held_messages=50))
            return group.wanted

        group.resize(1)
        assert size_after(running=1, ended=0) == 1
        assert size_after(running=0, ended=1) == 1
        assert size_after(running=0, ended=1) == 0

    play(scenario)


def test_a_process_that_is_resumed_too_late_is_replaced(play: Play) -> None:
    """It had already decided to exit. That is no crash, and uses up no restart."""

    async def scenario(group: WorkerGroup, _: CommandHandler) -> None:
        group.resize(1)
        (first,) = group.processes
        group.resize(0)
        group.resize(1)
        assert group.processes == [first]

        await wait_until_async(lambda: first not in group.processes)

        assert (len(group.processes), group.restarts, group.last_exit) == (1, 0, "")

    play(scenario)


def test_a_drained_group_stays_empty_until_it_is_scaled(play: Play) -> None:
    """The new size has to be within its range."""

    async def scenario(group: WorkerGroup, commands: CommandHandler) -> None:
        group.resize(1)
        await order(commands, do="drain")
        group.scale(demand(startable=9))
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
        report(group)
        restart = order(commands, do="restart", rolling=True)
        await wait_until_async(lambda: group.has_starting)
        old, new = group.processes
        group.scale(demand())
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
