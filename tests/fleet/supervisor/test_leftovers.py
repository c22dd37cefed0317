"""What is left of names and large values after weeks, with a clock that the tests move."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest

import coordq
from coordq import Client, Flow
from coordq.engine import keys, scripts
from coordq.fleet.bus import services as bus_services
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.fleet.supervisor.leader_service import LeadershipTerm
from coordq.fleet.supervisor.services.janitor import Janitor
from coordq.fleet.supervisor.settings import SupervisorSettings
from coordq.testing import run_burst
from coordq.work.tasks.blobs.api import sweep
from coordq.work.tasks.tenants.calls import remove_unused_tenants
from tests.fixtures.commands import Shell
from tests.raising import raises_code
from tests.work.blobs.support import LARGE
from tests.work.shard_client import ShardClient

DAY_S = 86_400
SHARDS = 2
READ_COMMANDS = {
    b"hash": ("HGETALL",),
    b"set": ("SMEMBERS",),
    b"zset": ("ZRANGE", 0, -1),
    b"list": ("LRANGE", 0, -1),
    b"string": ("GET",),
    b"stream": ("XLEN",),  # events are capped
    b"none": ("EXISTS",),
}
agent = coordq.Agent("leftovers")


@agent.task(max_attempts=1)
async def job(text: str = "", *, fail: bool = False) -> int:
    if fail:
        raise ValueError
    return len(text)


@pytest.fixture(scope="module", autouse=True)
def _movable_clock(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Runs a copy of the scripts that adds the key `seconds-ahead` to Redis's time."""
    folder = tmp_path_factory.mktemp("clock") / "lua"
    shutil.copytree(str(scripts.lua_root()), folder)
    clock = folder / "lib/clock.lua"
    ahead = "(TIME[1] + (redis.call('GET', KEYS[1] .. 'seconds-ahead') or 0))"
    clock.write_text(clock.read_text().replace("tonumber(TIME[1])", ahead))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("COORDQ_LUA_DIR", str(folder))
        scripts.lua_root.cache_clear()
        scripts.load.cache_clear()
        yield
    scripts.lua_root.cache_clear()
    scripts.load.cache_clear()


@pytest.fixture
def client(
    redis_url: str, namespace: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Client]:
    monkeypatch.setenv("COORDQ_BLOB_URL", str(tmp_path))
    with coordq.connect(f"{redis_url}?shards={SHARDS}", namespace=namespace) as connected:
        yield connected


def all_keys(client: Client) -> list[bytes]:
    return list(client.engine.execute(0, "KEYS", keys.root(client.namespace, "*") + "*"))


def mentions(client: Client, word: str) -> list[bytes]:
    """The keys that have a word in their name or their content."""
    found = []
    for key in all_keys(client):
        command, *rest = READ_COMMANDS[client.engine.execute(0, "TYPE", key)]
        if word in repr([key, client.engine.execute(0, command, key, *rest)]):
            found.append(key)
    return found


async def clean_up(client: Client) -> None:
    async with coordq.connect_async(
        client.engine.address.url, namespace=client.namespace
    ) as leader:
        term = LeadershipTerm(leader.engine, name="leader", epoch=1)
        for work in Janitor(SupervisorSettings()).loops(term):
            await work()
        bus_janitor = bus_services.BusJanitor()
        for shard in range(SHARDS):
            while await bus_janitor.run_on_shard(term, shard) < bus_services.WALK_EVERY_S:
                pass
            await sweep(leader.engine, shard)


def let_days_pass(client: Client, *leaps: int) -> None:
    """Moves the clock and all expiries by each number of days, and cleans up after each."""
    execute = client.engine.execute
    for days in leaps:
        for shard in range(SHARDS):
            execute(0, "INCRBY", keys.root(client.namespace, shard) + "seconds-ahead", days * DAY_S)
        for key in all_keys(client):
            if (left_s := execute(0, "TTL", key)) >= 0:
                execute(0, "EXPIRE", key, left_s - days * DAY_S)
        asyncio.run(clean_up(client))


@pytest.mark.integration
def test_nothing_is_left_of_names_that_were_used_once(client: Client) -> None:
    """Applications name queues, tenants and participants after their customers."""
    client.queues.set("in-order", fair=False)
    client.tasks.enqueue("job", tenant="once-a")
    client.tasks.enqueue("job", tenant="once-b", queue="in-order")
    run_burst(client, agent, queues=["default", "in-order"])
    client.tasks.enqueue("job", queue="once-c").cancel()
    client.tasks.enqueue("job", queue="once-d", tenant="once-e").cancel()
    client.sessions.open("closed", agent="once-f").close()
    session = client.sessions.open("left open", agent="once-g", idle_timeout=5 * DAY_S)
    client.sessions.get(session.id, agent="once-h").join()
    assert mentions(client, "once-")

    let_days_pass(client, 0, 2, 2, 2, 31, 31, 32)

    assert mentions(client, "once-") == []


@pytest.mark.integration
def test_names_that_are_in_use_or_were_set_up_stay(client: Client) -> None:
    """An agent's mailbox must take messages however long the agent is away."""
    client.tenants.set_weight("weighted", 1)
    client.tenants.set_weight("weighted-here", 2, queue="mail")
    client.tasks.enqueue("job", tenant="waiting", queue="mail")
    client.bus.add_group(ConsumerGroup("@before"))
    for name in ("before", "after"):
        client.sessions.open("talk", agent=name, retention=60).close()
    client.bus.add_group(ConsumerGroup("@after"))

    for _ in range(3):
        shard = ShardClient(client.engine)
        shard.finish_one(shard.claim_by_id(shard.enqueue(tenant="active")))
        client.sessions.open("talk", agent="active", retention=60).close()
        let_days_pass(client, 0, 1, 20)

    started = {tenant.name: tenant.started for tenant in client.tenants.list()}
    assert started == {"active": 3, "waiting": 0, "weighted": 0, "weighted-here": 0}
    assert {view.group.name for view in client.bus.groups()} == {"@before", "@after", "@active"}


def test_a_tenant_that_is_used_just_before_its_removal_stays(client: Client) -> None:
    """The leader asks all shards first, and others go on meanwhile."""
    shard = ShardClient(client.engine)
    names = {"started", "weighted", "idle"}
    for name in names:
        shard.claim_by_id(shard.enqueue(tenant=name))
    shard.run(remove_unused_tenants(0, "find", names, epoch=1))
    assert shard.run(remove_unused_tenants(0, "find", names, epoch=1)) == names

    shard.claim_by_id(shard.enqueue(tenant="started"))
    client.tenants.set_weight("weighted", 2, queue="mail")

    assert shard.run(remove_unused_tenants(0, "remove", names, epoch=1)) == {"idle"}


@pytest.mark.integration
def test_blobs_are_kept_for_backups_unless_a_user_deletes_their_task(
    client: Client, shell: Shell, tmp_path: Path
) -> None:
    """The process that sweeps was told nothing, and none has swept for longer than the setting."""
    assert shell.json("queue", "blob-retention", "7d") == {"retention_s": 7 * DAY_S}
    expired = client.tasks.enqueue("job", {"text": LARGE})
    purged = client.tasks.enqueue("job", {"text": LARGE, "fail": True})
    flow = Flow("deleted")
    flow.task(job, {"text": LARGE})
    deleted = client.flows.run(flow)
    run_burst(client, agent)
    client.dead_letters.purge(purged.id)
    client.flows.delete(deleted.id)

    let_days_pass(client, 10, 6)
    assert [file.stem for file in tmp_path.glob("*/*")] == [expired.id]

    let_days_pass(client, 2)
    assert not list(tmp_path.glob("*/*"))
    assert all(key.endswith(b"blob-retention") for key in mentions(client, "blob"))


@pytest.mark.integration
def test_a_purge_does_not_apply_to_a_later_task_with_the_same_id(
    client: Client, tmp_path: Path
) -> None:
    """A backup that has the new task needs its arguments."""
    client.queues.set_blob_retention(timedelta(days=7))
    purged = client.tasks.enqueue("job", {"text": LARGE, "fail": True})
    run_burst(client, agent)
    client.dead_letters.purge(purged.id)
    old_files = set(tmp_path.glob("*/*"))
    again = client.tasks.enqueue("job", {"text": LARGE}, id=purged.id)
    (new_file,) = set(tmp_path.glob("*/*")) - old_files
    let_days_pass(client, 1)
    again.cancel()

    let_days_pass(client, 2, 2)

    assert new_file.exists()


def test_a_shorter_retention_applies_to_blobs_that_are_kept_already(
    client: Client, tmp_path: Path
) -> None:
    """Otherwise a mistake in the setting could not be undone."""
    with raises_code("invalid-time"):
        client.queues.set_blob_retention(float("inf"))
    client.queues.set_blob_retention(timedelta(days=300))
    client.tasks.enqueue("job", {"text": LARGE}).cancel()
    let_days_pass(client, 1, 1)
    assert list(tmp_path.glob("*/*"))

    client.queues.set_blob_retention(0)
    let_days_pass(client, 1)

    assert not list(tmp_path.glob("*/*"))
