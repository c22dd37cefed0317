"""A spawner watches its groups, ends workers before the supervisor, and says how that went.

It runs in this process, and its workers are shells that only wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from coordq.fleet.spawner.autoscaler import ScalingRule
from coordq.fleet.spawner.launch_spec import FleetSettings
from coordq.fleet.spawner.spawner import Spawner
from coordq.fleet.supervisor.calls import LeaderCandidate, acquire_leadership
from coordq.work.process.shutdown import Shutdown, ShutdownStage
from tests.fleet.spawner.waiting_shell import SPEC, WAIT_FOR_SPAWNER
from tests.waiting import wait_until_async
from tests.work.shard_client import ShardClient

BUSY = """
    trap 'trap - TERM; : > draining' TERM
    : > started
    for _ in 1 2; do read _ < "/dev/fd/${3%,*}"; done
"""
"""Goes on after the first SIGTERM, as a worker with a long task does."""


@pytest.fixture(autouse=True)
def _signals_belong_to_the_test(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Shutdown, "watch_signals", lambda _: None)


@asynccontextmanager
async def running(
    url: str, folder: Path, rule: ScalingRule | None = None, /, **scripts: str
) -> AsyncIterator[tuple[Spawner, asyncio.Task[int]]]:
    """Runs a fleet with a supervisor, and a group with one process for each script."""
    specs = [
        replace(
            SPEC,
            group=name,
            command=("sh", "-c", script),
            folder=folder,
            size=1,
            scaling_rule=None if name == "supervisor" else rule,
            is_supervisor=name == "supervisor",
        )
        for name, script in (scripts | {"supervisor": WAIT_FOR_SPAWNER}).items()
    ]
    spawner = Spawner(FleetSettings("shop", folder, url), specs, is_file_edited=lambda: False)
    ended = asyncio.create_task(spawner.run())
    try:
        async with asyncio.timeout(60):
            yield spawner, ended
    finally:
        spawner._shutdown.advance(ShutdownStage.KILLED, "the test is over")
        await asyncio.wait([ended], timeout=60)


def states(spawner: Spawner) -> dict[str, str]:
    """The state of the fleet and of each group, as `coordq fleet status` shows them."""
    info = spawner._info()
    return {"fleet": info["state"]} | {group["name"]: group["state"] for group in info["groups"]}


@pytest.mark.parametrize(
    ("stage", "code"), [(ShutdownStage.STOPPING, 0), (ShutdownStage.KILLED, 1)]
)
async def test_the_supervisor_runs_for_as_long_as_workers_drain(
    url: str, tmp_path: Path, stage: ShutdownStage, code: int
) -> None:
    """A later stage of the shutdown does not wait for their tasks."""
    async with running(url, tmp_path, web=BUSY) as (spawner, ended):
        await wait_until_async((tmp_path / "started").exists)

        spawner._shutdown.advance(ShutdownStage.DRAINING, "a signal")
        await wait_until_async((tmp_path / "draining").exists)
        assert states(spawner) == {"fleet": "draining", "web": "draining", "supervisor": "starting"}

        spawner._shutdown.advance(stage, "another signal")
        assert states(spawner)["supervisor"] == "draining"
        assert await ended == code


async def test_a_fleet_ends_when_none_of_its_workers_can_run(url: str, tmp_path: Path) -> None:
    """Its supervisor alone is no reason to go on."""
    async with running(url, tmp_path, web="exit 3") as (spawner, ended):
        assert await ended == 1
        assert states(spawner)["supervisor"] == "idle"


async def test_a_fleet_goes_on_while_one_group_can_run(url: str, tmp_path: Path) -> None:
    """Its exit code still tells of the other one."""
    async with running(url, tmp_path, web="exit 3", mail=WAIT_FOR_SPAWNER) as (spawner, ended):
        await wait_until_async(lambda: states(spawner).get("web") == "broken")
        assert states(spawner)["fleet"] == "running"

        spawner._shutdown.advance(ShutdownStage.DRAINING, "a signal")

        assert await ended == 1


async def test_a_command_is_carried_out_once_and_down_may_be_repeated(
    url: str, tmp_path: Path, shard: ShardClient
) -> None:
    """A sender repeats a command, with the same id, when its reply was lost."""
    scale = {"id": "1", "do": "scale", "sizes": {"supervisor": 0}}
    async with running(url, tmp_path, web=BUSY) as (spawner, _):
        await wait_until_async((tmp_path / "started").exists)
        spawner._commands.handle(scale)
        spawner._commands.handle(scale)
        await wait_until_async(lambda: states(spawner)["supervisor"] == "idle")
        spawner._shutdown.advance(ShutdownStage.DRAINING, "a signal")
        down = asyncio.ensure_future(
            spawner._commands._do({"do": "down"}, lambda _: asyncio.sleep(0))
        )

    assert await down == "down"
    assert [event.kind for event in shard.events()].count("group-scaled") == 1


async def test_a_running_fleet_sees_who_serves_and_grows_with_its_backlog(
    url: str, tmp_path: Path, shard: ShardClient
) -> None:
    """It learns both from Redis."""
    rule = ScalingRule(1, 2, scale_up_age_s=0, slots=1)
    for _ in range(5):
        shard.enqueue(name="send", queue="mail")
    async with running(url, tmp_path, rule, web=WAIT_FOR_SPAWNER) as (spawner, _):
        await wait_until_async(lambda: states(spawner).get("supervisor") == "starting")
        web, supervisor = (group["workers"][0]["worker"] for group in spawner._info()["groups"])

        info = b'{"queues":["mail"],"agents":[{"name":"a","tasks":["send"]}],"children":[{}]}'
        shard.heartbeat(worker=f"{web}-x", info=info)
        shard.run(acquire_leadership(LeaderCandidate(f"{supervisor}-x", 600_000)))

        await wait_until_async(lambda: states(spawner)["supervisor"] == "running")
        await wait_until_async(lambda: spawner._info()["groups"][0]["wanted"] == 2)
