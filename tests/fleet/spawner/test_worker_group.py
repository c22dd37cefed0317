"""A group keeps its size, restarts what exits, and obeys commands.

Its processes only wait, which costs far less than the real workers of `test_spawner.py`.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Any

import pytest

from coordq.engine.async_engine import open_async_engine
from coordq.errors import Conflict, CoordqError, InvalidOption
from coordq.fleet.demand.model import Demand
from coordq.fleet.spawner.autoscaler import ScalingRule
from coordq.fleet.spawner.commands import CommandHandler
from coordq.fleet.spawner.fleet_file import RestartConfig
from coordq.fleet.spawner.redis_gateway import RedisGateway
from coordq.fleet.spawner.worker_group import ChangeNotifier, WorkerGroup
from coordq.work.tasks.queues.calls import NamespaceStats
from coordq.work.tasks.queues.worker_info import AgentInfo, read_worker
from tests.fleet.spawner.waiting_shell import SPEC
from tests.waiting import wait_until_async
from tests.work.shard_client import ShardClient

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
    info = {"agents": [{"name": "a"}], "children": [{"state": "serving"}], **counters}
    workers = tuple(
        read_worker(
            f"shop.web.{process.number}.{process.pid}-x",
            0,
            json.dumps(info | {"running": tasks}).encode(),
        )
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
        ({"do": "scale", "sizes": ["web"]}, "^Say how many workers"),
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
        with pytest.raises(Conflict, match="is shutting down"):
            await order(commands, do="scale", sizes={"web": 1})
        assert not group.processes

    play(scenario)


def worker_states(group: WorkerGroup) -> list[str]:
    return [worker["state"] for worker in group.status()["workers"]]


def test_a_position_that_waits_for_its_restart_is_not_filled_early(play: Play) -> None:
    """A worker that cannot run would keep the machine busy by starting."""

    async def scenario(group: WorkerGroup, _: CommandHandler) -> None:
        policy = RestartConfig(max_restarts=1, initial_delay=600, max_delay=600, window=3600)
        group.spec = replace(SPEC, restart_policy=policy)
        group.resize(1)
        os.kill(group.processes[0].pid, signal.SIGKILL)
        await wait_until_async(lambda: group.restarts)

        group.resize(2)

        assert worker_states(group) == ["starting", "waiting"]

    play(scenario)


def test_scaling_reports_a_worker_that_was_given_up(play: Play) -> None:
    """The command does not wait for a size that will never be reached."""

    async def scenario(group: WorkerGroup, commands: CommandHandler) -> None:
        group.spec = replace(SPEC, command=("sh", "-c", "exit 3"))

        with pytest.raises(CoordqError, match="gave up worker 1"):
            await order(commands, do="scale", sizes={"web": 1})

        assert worker_states(group) == ["broken"]

    play(scenario)


def test_scaling_reports_that_another_command_has_changed_the_size(play: Play) -> None:
    """A group may be scaled to zero, whatever its minimum is."""

    async def scenario(group: WorkerGroup, commands: CommandHandler) -> None:
        group.spec = replace(SPEC, scaling_rule=ScalingRule(1, 4))
        first = order(commands, do="scale", sizes={"web": 2})
        await wait_until_async(lambda: group.processes)

        assert await order(commands, do="scale", sizes={"web": 0}) == "web has 0"

        with pytest.raises(Conflict, match="resized to 0 in the meantime"):
            await first

    play(scenario)


def test_draining_interrupts_a_restart(play: Play) -> None:
    """The replacement that was starting ends too."""

    async def scenario(group: WorkerGroup, commands: CommandHandler) -> None:
        group.resize(1)
        report(group)
        restart = order(commands, do="restart", rolling=True)
        await wait_until_async(lambda: group.has_starting)

        await order(commands, do="drain", group="web")

        assert (restart.cancelled(), group.state()) == (True, "drained")

    play(scenario)


def test_a_rolling_restart_replaces_one_process_at_a_time(play: Play) -> None:
    """One that has crashed meanwhile has a new successor already."""

    async def scenario(group: WorkerGroup, commands: CommandHandler) -> None:
        group.resize(2)
        report(group)
        _, second = group.processes
        restart = order(commands, do="restart", rolling=True)
        await wait_until_async(lambda: group.has_starting)
        os.kill(second.pid, signal.SIGKILL)
        await wait_until_async(lambda: second not in group.processes and len(group.processes) == 3)
        _, *new = group.processes

        report(group)

        await asyncio.wait_for(restart, 60)
        assert group.processes == new

    play(scenario)


def test_a_replacement_that_does_not_serve_in_time_is_ended(play: Play) -> None:
    """The old process goes on."""

    async def scenario(group: WorkerGroup, commands: CommandHandler) -> None:
        group.spec = replace(SPEC, start_s=0)
        group.resize(1)
        report(group)

        with pytest.raises(CoordqError, match="does not serve; the old process keeps running"):
            await order(commands, do="restart", rolling=True)

        await wait_until_async(lambda: worker_states(group) == ["serving"])

    play(scenario)


def test_a_supervisor_is_single_and_is_drained_only_by_name(play: Play) -> None:
    """With a port of its own, even a rolling restart ends the old process first."""

    async def scenario(group: WorkerGroup, commands: CommandHandler) -> None:
        group.spec = replace(SPEC, is_supervisor=True, exclusive=True)
        with pytest.raises(InvalidOption, match="One supervisor is enough"):
            await order(commands, do="scale", sizes={"web": 2})
        scaling = order(commands, do="scale", sizes={"web": 1})
        await wait_until_async(lambda: group.processes)
        group.update_supervisors(["another"])
        assert not group.serving
        report(group)
        await scaling

        restart = order(commands, do="restart", rolling=True)
        await wait_until_async(lambda: group.has_starting)
        (new,) = group.processes
        group.update_supervisors([f"shop.web.1.{new.pid}-x"])
        await restart

        assert await order(commands, do="drain") == "drained: "
        assert await order(commands, do="drain", group="web") == "drained: web"
        assert await order(commands, do="restart") == "restarted: none has a worker"

    play(scenario)


def test_a_process_serves_only_when_all_its_children_are_ready(play: Play) -> None:
    """Once it drains, being found surplus does not take its deadline away."""

    async def scenario(group: WorkerGroup, _: CommandHandler) -> None:
        group.spec = replace(SPEC, processes=2)
        group.resize(1)
        report(group)
        assert worker_states(group) == ["starting"]

        group.processes[0].drain()
        group.processes[0].finish()

        assert worker_states(group)[0] == "draining"

    play(scenario)


def test_a_group_names_the_agents_for_which_it_would_wake(play: Play) -> None:
    """Only while it has no worker."""

    async def scenario(group: WorkerGroup, _: CommandHandler) -> None:
        group.agents = [AgentInfo("ada", "", [], [])]
        assert group.status()["agents_on_demand"] == ["ada"]

        group.resize(1)

        assert group.status()["agents_on_demand"] == []

    play(scenario)


@pytest.mark.parametrize(("by_spawner", "crashes"), [(False, 1), (True, 0)])
def test_the_tasks_of_a_killed_process_are_given_back_at_once(
    play: Play, shard: ShardClient, crashes: int, *, by_spawner: bool
) -> None:
    """They are not to blame if the spawner has killed it. Other workers keep theirs."""
    task_id = shard.enqueue()

    async def scenario(group: WorkerGroup, _: CommandHandler) -> None:
        group.resize(1)
        (process,) = group.processes
        worker = f"shop.web.1.{process.pid}-x"
        for name in ("another", worker):
            shard.heartbeat(worker=name)
        shard.claim_by_id(task_id, claimant=f"{worker}/0:a", lease_ms=600_000)

        if by_spawner:
            process.kill()
        else:
            os.kill(process.pid, signal.SIGKILL)

        await wait_until_async(lambda: process not in group.processes)

    play(scenario)

    assert (shard.state(task_id) != "running", shard.task(task_id).crashes) == (True, crashes)
    (exited,) = [event for event in shard.events() if event.kind == "process-exited"]
    assert exited.detail.endswith("; 1 task given back")


def test_a_group_with_workers_learns_its_declarations_from_them(play: Play) -> None:
    """No process is started to load its code, nor for a group that was drained."""

    async def scenario(group: WorkerGroup, commands: CommandHandler) -> None:
        group.resize(1)
        assert not await group.declare_without_workers()

        await order(commands, do="drain")

        assert not await group.declare_without_workers()

    play(scenario)


def test_a_process_that_exits_without_being_told_has_crashed(
    play: Play, shard: ShardClient
) -> None:
    """Also with the exit code 0."""

    async def scenario(group: WorkerGroup, _: CommandHandler) -> None:
        group.spec = replace(SPEC, command=("sh", "-c", "exit 0"))
        group.resize(1)
        await wait_until_async(lambda: group.gave_up)

    play(scenario)

    assert [event.kind for event in shard.events()].count("process-exited") == 2


def test_a_resumed_process_that_fails_has_crashed(play: Play) -> None:
    """Only an orderly exit is put down to the resumption coming too late."""

    async def scenario(group: WorkerGroup, _: CommandHandler) -> None:
        group.spec = replace(SPEC, command=("sh", "-c", "exec sleep 600"))
        group.resize(1)
        (first,) = group.processes
        group.resize(0)
        group.resize(1)

        os.kill(first.pid, signal.SIGKILL)

        await wait_until_async(lambda: first not in group.processes)
        assert group.restarts == 1

    play(scenario)


def test_a_replacement_on_trial_does_not_hide_the_crash_of_the_old_process(play: Play) -> None:
    """It may never serve. If it does, the restart that is still waiting is called off."""

    async def scenario(group: WorkerGroup, _: CommandHandler) -> None:
        policy = RestartConfig(max_restarts=1, initial_delay=600, max_delay=600, window=3600)
        group.spec = replace(SPEC, restart_policy=policy)
        group.resize(1)
        (old,) = group.processes
        new = group.start_process(1, trial=True)

        os.kill(old.pid, signal.SIGKILL)
        await wait_until_async(lambda: old not in group.processes)
        assert group.restarts == 1

        group.promote(new)
        assert group.positions[1].waiting is None

    play(scenario)


def test_a_replacement_that_dies_on_trial_uses_up_no_restart(play: Play) -> None:
    """Not even if its position is empty, because the old process has crashed before it."""

    async def scenario(group: WorkerGroup, _: CommandHandler) -> None:
        policy = RestartConfig(max_restarts=1, initial_delay=600, max_delay=600, window=3600)
        group.spec = replace(SPEC, restart_policy=policy)
        group.resize(1)
        group.start_process(1, trial=True)

        for process in tuple(group.processes):
            os.kill(process.pid, signal.SIGKILL)
            await wait_until_async(lambda: group.restarts)
        await wait_until_async(lambda: not group.processes)

        assert (group.restarts, worker_states(group), group.has_failed) == (1, ["waiting"], False)

    play(scenario)


@pytest.mark.parametrize("number", [1, 2], ids=["position is taken", "no position"])
def test_a_crash_that_empties_no_position_restarts_nothing(play: Play, number: int) -> None:
    """The group has its size without that process."""

    async def scenario(group: WorkerGroup, _: CommandHandler) -> None:
        group.resize(1)

        os.kill(group.start_process(number).pid, signal.SIGKILL)
        await wait_until_async(lambda: group.last_exit)

        assert (group.restarts, worker_states(group)) == (0, ["starting"])

    play(scenario)


def test_a_program_that_cannot_be_started_is_given_up(play: Play) -> None:
    """An empty group has not failed, and the status tells the two apart."""

    async def scenario(group: WorkerGroup, _: CommandHandler) -> None:
        status = group.status()
        assert [status[key] for key in ("state", "min", "max", "last_exit")] == ["idle", 0, 4, None]
        assert not group.has_failed
        group.spec = replace(SPEC, command=("/no/such/program",))

        group.resize(1)
        await wait_until_async(lambda: group.has_failed)

        assert worker_states(group) == ["broken"]
        assert group.positions[1].failure == "could not be started: No such file or directory"

    play(scenario)


def test_only_the_first_report_of_a_process_is_an_event(play: Play, shard: ShardClient) -> None:
    """Neither a size that stays nor an exit that was ordered is one."""

    async def scenario(group: WorkerGroup, _: CommandHandler) -> None:
        group.resize(1)
        report(group, running=[1])
        report(group, running=[1])
        group.scale(demand(running=1))

    play(scenario)

    assert [event.kind for event in shard.events()] == ["process-started"]
