"""An erase leaves none of the owner's text, and changes nothing of anybody else."""

from __future__ import annotations

import sqlite3
import zlib
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq.base.ids import shard_of
from coordq.coordination.memory.work_history._sync.event_recorder import EventRecorder
from coordq.engine import keys, scripts
from coordq.errors import InvalidInput, RedisUnreachable, TaskNotFound
from coordq.fleet.agents.directory import Directory
from coordq.testing import InProcessWorker, run_burst
from coordq.work.tasks.audit._sync.api import Audit
from coordq.work.tasks.blobs._sync import api as blobs
from tests.clusters import Cluster
from tests.fixtures.commands import Shell
from tests.proxy import LossyProxy
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.jobs import erase_app
from tests.work.jobs.erase_app import agent, editor

pytestmark = pytest.mark.integration

SECRET, OTHER = "secretword", "otherword"
PLACES = set(
    """blob bucket bus:copies bus:dead bus:delivery-log bus:s bus:session checkpoint cold
    earlier-runs events flow journal log memory:entry o output p plan-deltas plan-events progress
    schedule spawned t task-history task-summaries unread-signals job-log""".split()  # noqa: SIM905
)
"""The kinds of keys that the application is known to reach."""
READ_ALL = {
    b"string": ("GET",),
    b"hash": ("HGETALL",),
    b"list": ("LRANGE", 0, -1),
    b"set": ("SMEMBERS",),
    b"zset": ("ZRANGE", 0, -1),
    b"stream": ("XRANGE", "-", "+"),
}


@pytest.fixture(autouse=True)
def _stores(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("COORDQ_BLOB_URL", str(tmp_path / "blobs"))
    (tmp_path / "cold").mkdir()
    monkeypatch.setenv("COORDQ_MEMORY_STORE", f"sqlite://{tmp_path}/cold")
    monkeypatch.setenv("COORDQ_MEMORY_EMBEDDER", "lexical")
    erase_app.seen.clear()
    erase_app.released.clear()
    yield
    erase_app.released.set()


def connect(url: str, namespace: str) -> coordq.Client:
    client = coordq.connect(f"{url}{'&' if '?' in url else '?'}shards=3", namespace=namespace)
    client.limits.set("user", rate="100/day")  # A bucket's key expires once it has filled again.
    client.bus.subscribe("archive", group="archivists").close()
    client.bus.subscribe("@absent").close()
    client.plans.open("board", me="lead").close()
    client.memory.set_rule("all", ["succeeded", "failed", "refined"], payloads=True)
    return client


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[coordq.Client]:
    with connect(redis_url, namespace) as client:
        yield client


def texts_of(value: Any) -> Iterator[bytes]:
    """Yields each string of a reply, and whatever in it can be decompressed."""
    if isinstance(value, bytes):
        yield value
        for start in (at for at in range(min(len(value), 4096)) if value[at] == 0x78):
            with suppress(zlib.error):
                yield zlib.decompressobj().decompress(value[start:])
    elif isinstance(value, list | tuple):
        for one in value:
            yield from texts_of(one)
    elif isinstance(value, str):
        yield value.encode()


def places_with(client: coordq.Client, folder: Path, text: str) -> dict[str, list[bytes]]:
    """Returns the strings that contain `text`, by key, blob or table of the cold store."""
    engine = client.engine
    stored: dict[str, Any] = {}
    for shard in range(engine.shards):
        for key in engine.execute(shard, "KEYS", keys.root(engine.namespace, shard) + "*"):
            command, *args = READ_ALL.get(engine.execute(shard, "TYPE", key), ("EXISTS",))
            stored[key.decode()] = [key, engine.execute(shard, command, key, *args)]
    for path in filter(Path.is_file, (folder / "blobs").rglob("*")):
        stored[f"blob:{path.name}"] = path.read_bytes()
    for path in (folder / "cold").glob("*.sqlite*"):
        if not path.name.endswith(("-wal", "-shm")):
            with closing(sqlite3.connect(path)) as db:
                for table in ("entries", "bodies", "words"):
                    stored[f"cold:{table}"] = db.execute(f"SELECT * FROM {table}").fetchall()  # noqa: S608
    found = {
        place: sorted(one for one in texts_of(value) if text.encode() in one)
        for place, value in stored.items()
    }
    return {place: strings for place, strings in found.items() if strings}


def kinds_of(places: dict[str, Any]) -> set[str]:
    names = (place.rpartition("}:")[2] for place in places)
    return {":".join(name.split(":")[: 1 + name.startswith(("bus", "memory"))]) for name in names}


def lasting(places: dict[str, list[bytes]]) -> dict[str, Any]:
    """Leaves out what changes by itself, and counts the text in keys that all tenants share."""
    changing = (
        "permit:",
        "reply-list",
        "script-log",
        "bus:replies",
        "plan-deltas:board",
        "plan-snapshot",
    )
    shared = ("task-history", "bus:delivery-log")
    return {
        place: b"".join(strings).count(OTHER.encode())
        if any(name in place for name in shared)
        else strings
        for place, strings in places.items()
        if not any(name in place for name in changing) and not is_end_notice(place, strings)
    }


def is_end_notice(place: str, strings: list[bytes]) -> bool:
    return "}:t:" in place and b" coordq.on_end " in strings[0]


def fill(client: coordq.Client, tenant: str, text: str, name: str) -> str:
    """Runs a job that puts `text` everywhere, and returns the job's ID."""
    handle = client.tasks.enqueue(
        "everything", {"text": text, "name": name}, tenant=tenant, max_attempts=1
    )
    ids = handle.result(timeout=60)
    wait_until(lambda: client.tasks.get(ids["waiting"]).state == "suspended")
    waiting = erase_app.wait.options(tenant=tenant, unique=name).item(text)
    for signal in ("first", "unread"):
        client.tasks.signal_with_start(waiting, signal, text)
    wait_until(lambda: client.tasks.approvals(ids["waiting"]))
    wait_until(lambda: client.tasks.get(ids["failed"]).state == "failed")
    wait_until(lambda: any(text in str(one) for one in client.bus.dead_letters.list()))
    wait_until(lambda: client.flows.get(ids["flow"]).succeeded)
    with client.plans.open("board", me="outsider") as board:
        claim = board.claim(name)
        assert claim is not None
        claim.blocked(text)
        claim.finish(text)
    client.memory.snapshot_plan(name)
    hooks = client.queues.get
    wait_until(lambda: not (hooks("coordq.hooks").ready or hooks("coordq.hooks").running))
    for shard in range(client.engine.shards):
        recorder = EventRecorder(client.engine, shard, 0, Directory(), Counter())
        while recorder.record_page():
            pass
    return handle.id


def fill_tenant(client: coordq.Client, tenant: str, text: str, name: str) -> None:
    fill(client, tenant, text, name)
    client.tasks.run("remember", {"text": text, "name": name}, tenant=tenant, wait_timeout=60)
    client.tenants.set_weight(tenant, 3)
    client.limits.set(f"tenant:{tenant}", rate="100/day")
    client.bus.publish("archive", text, tenant=tenant)
    add_cold_memory(client, tenant, text)


def add_cold_memory(client: coordq.Client, tenant: str, text: str) -> None:
    memory = client.memory.using(tenant=tenant)
    entry = memory.get(memory.add(f"cold {text}").id)
    memory._mover._archive(*memory._cold.bind(), [entry])


def assert_consistent(client: coordq.Client) -> None:
    engine = client.engine
    for shard in range(engine.shards):
        assert Audit(engine, shard, dry_run=True).run().findings == []


@pytest.mark.long
def test_a_tenant_is_erased(client: coordq.Client, tmp_path: Path) -> None:
    with InProcessWorker(client, agent, editor):
        fill_tenant(client, "acme", SECRET, "one")
        fill_tenant(client, "globex", OTHER, "two")
        before = places_with(client, tmp_path, SECRET)
        assert kinds_of(before) >= PLACES
        others = lasting(places_with(client, tmp_path, OTHER))

        preview = client.tenants.erase("acme", dry_run=True)
        assert kinds_of(places_with(client, tmp_path, SECRET)) >= kinds_of(lasting(before))
        report = client.tenants.erase("acme")

    assert places_with(client, tmp_path, SECRET) == {}
    assert kinds_of(places_with(client, tmp_path, "acme")) <= {"receipt"}  # These last a minute.
    assert lasting(places_with(client, tmp_path, OTHER)) == others
    assert f"undone {SECRET}" in erase_app.seen
    assert report.is_complete
    assert report.deleted.keys() == preview.deleted.keys()
    assert client.plans.get("board").ids() == ["two"]
    assert client.plans.get("board")["two"].title == OTHER
    assert client.bus.group("archivists").lag == 2
    assert_consistent(client)
    assert client.tenants.erase("acme").deleted == {}


@pytest.mark.long
def test_a_job_is_erased(cluster: Cluster, namespace: str, tmp_path: Path) -> None:
    """Beside another job of its tenant, and on a Cluster."""
    with connect(cluster.url, namespace) as client, InProcessWorker(client, agent, editor):
        job_id = fill(client, "acme", SECRET, "one")
        fill(client, "acme", OTHER, "two")
        others = lasting(places_with(client, tmp_path, OTHER))

        assert client.jobs.get(job_id).erase().is_complete

        # The keys of limits belong to the tenant, like its memories.
        assert kinds_of(places_with(client, tmp_path, SECRET)) == {"bucket"}
        assert lasting(places_with(client, tmp_path, OTHER)) == others
        assert_consistent(client)
        assert client.jobs.get(job_id).erase().deleted == {}


@pytest.mark.long
@pytest.mark.parametrize(
    "script",
    [
        "blobs/forget",
        *(
            pytest.param(one, marks=pytest.mark.long)
            for one in ("plans/finish_trim", "memory/forget", "sessions/erase", "flows/delete")
        ),
    ],
)
def test_an_interrupted_erase_is_repeated(
    client: coordq.Client, proxy: LossyProxy, tmp_path: Path, script: str
) -> None:
    with InProcessWorker(client, agent, editor):
        fill_tenant(client, "acme", SECRET, "one")
    client.engine.execute(0, "SCRIPT", "LOAD", scripts.load(script).source)
    proxy.drop_reply(scripts.load(script).sha.encode(), meanwhile=proxy.refuse)
    with (
        coordq.connect(proxy.url, namespace=client.engine.namespace, redis_timeout=1) as crashing,
        pytest.raises(RedisUnreachable),
    ):
        crashing.tenants.erase("acme", timeout=0)

    assert client.tenants.erase("acme", timeout=0).is_complete
    assert places_with(client, tmp_path, SECRET) == {}
    assert_consistent(client)


@pytest.mark.long
def test_a_full_redis_is_erased(
    new_server: Callable[..., Server], namespace: str, tmp_path: Path
) -> None:
    """Only the edit of another's plan needs memory, and a repeat makes up for it."""
    server = new_server()
    with connect(server.url, namespace) as client:
        with InProcessWorker(client, agent, editor):
            fill_tenant(client, "acme", SECRET, "one")
        server.config(maxmemory="1")
        report = client.tenants.erase("acme", timeout=0)
        assert all("'board'" in problem for problem in report.problems)
        left = kinds_of(places_with(client, tmp_path, SECRET))
        assert all(kind.startswith("plan-") for kind in left)

        server.config(maxmemory="0")
        assert client.tenants.erase("acme", timeout=0).is_complete
        assert places_with(client, tmp_path, SECRET) == {}


def test_what_running_work_writes_is_erased(client: coordq.Client, tmp_path: Path) -> None:
    with InProcessWorker(client, agent, editor), ThreadPoolExecutor() as pool:
        writer = client.tasks.enqueue("keep_writing", {"text": SECRET}, tenant="acme")
        client.bus.publish("slow", SECRET, tenant="acme")
        client.bus.publish("slow", SECRET, tenant="acme")
        wait_until(lambda: f"listening {SECRET}" in erase_app.seen)
        wait_until(lambda: "ended plain" in erase_app.seen)

        erasing = pool.submit(client.tenants.erase, "acme", timeout=60)
        wait_until(lambda: writer.describe().state.ended)
        erase_app.released.set()
        assert erasing.result().is_complete
        assert client.tasks.run("plain", {"text": OTHER}, wait_timeout=60) == OTHER

    assert places_with(client, tmp_path, SECRET) == {}
    assert_consistent(client)


def test_a_handler_that_ignores_the_cancel_is_fenced(client: coordq.Client, tmp_path: Path) -> None:
    with InProcessWorker(client, agent, editor):
        handle = client.tasks.enqueue("stubborn", {"text": SECRET})
        wait_until(lambda: f"started {SECRET}" in erase_app.seen)
        client.jobs.get(handle.id).erase(timeout=0)
        erase_app.released.set()

    assert places_with(client, tmp_path, SECRET) == {}
    assert_consistent(client)


def test_others_go_on_without_the_erased_work(client: coordq.Client, tmp_path: Path) -> None:
    """They share a flow, a limit, a channel of an ordered group, and a line of the history."""
    flow = coordq.Flow("mixed")
    flow.task("work", {"text": SECRET}, key="done", tenant="acme")
    flow.task("plain", {"text": SECRET}, key="open", tenant="acme", queue="unserved")
    later = flow.task("plain", {"text": OTHER}, key="later", tenant="globex", queue="later")
    with InProcessWorker(client, agent, editor):
        handle = client.flows.run(flow)
        wait_until(lambda: handle.describe().succeeded)
    client.limits.set("line", concurrency=1, ordered=True)
    client.tasks.enqueue("plain", {"text": SECRET}, tenant="acme", limits=["line"], delay="1h")
    behind = client.tasks.enqueue("plain", {"text": OTHER}, tenant="globex", limits=["line"])
    with client.bus.subscribe("orders", group="shop", ordered=True) as orders:
        for tenant, text in [("acme", SECRET), ("acme", SECRET), ("globex", OTHER)]:
            client.bus.publish("orders", text, tenant=tenant)
        assert orders.receive(60).message.body == SECRET

        client.tenants.erase("acme", timeout=0)

        assert places_with(client, tmp_path, SECRET) == {}
        assert_consistent(client)
        delivery = orders.receive(60)
        assert delivery.message.body == OTHER
        delivery.ack()
    assert client.bus.group("shop").lag == 0
    assert client.bus.channel("orders").bytes == 0
    with InProcessWorker(client, agent, queues=["default", "later"]):
        assert behind.result(timeout=60) == OTHER
        wait_until(lambda: handle.describe().succeeded == 2)
    assert later.key in str(client.flows.graph(handle.id))
    assert_consistent(client)


def test_tasks_of_others_that_wait_for_erased_ones_end(
    client: coordq.Client, tmp_path: Path
) -> None:
    """A result that they have read stays in their journal. Otherwise they get an error."""
    with InProcessWorker(client, agent):
        done = client.tasks.enqueue("plain", {"text": SECRET}, tenant="acme")
        done.result(timeout=60)
        late = client.tasks.enqueue("plain", {"text": SECRET}, tenant="acme", delay="1h")
        waiters = [
            client.tasks.enqueue("wait_for_other", {"task": task.id}, tenant="globex")
            for task in (done, late)
        ]
        wait_until(lambda: all(one.describe().state == "suspended" for one in waiters))

        client.tenants.erase("acme")

        assert SECRET not in str(client.tasks.list())
        assert_consistent(client)
        assert not any(done.id in key for key in places_with(client, tmp_path, SECRET))
        with pytest.raises(TaskNotFound):
            client.tasks.result(done.id, timeout=60)
        client.tasks.signal("continue", ttl=60)
        assert waiters[0].result(timeout=60) == SECRET
        assert "was cancelled: erased" in waiters[1].result(timeout=60)


async def test_plans_without_an_origin_go_by_their_tasks(
    client: coordq.Client, redis_url: str, namespace: str, tmp_path: Path
) -> None:
    """Plans and items that no handler has made have no origin, like all in older data."""
    async with coordq.connect_async(redis_url, namespace=namespace) as async_client:
        async with await async_client.plans.open("run", me="lead") as plan:
            plan.add("only", task="plain", args={"text": SECRET})
        await async_client.plans.run("run", tenant="acme")
        async with await async_client.plans.open("board", me="lead") as board:
            board.add("named", title=SECRET, options={"tenant": "acme"})
            board.add("started", task="plain", args={"text": SECRET})
            board.add("other", title=OTHER)
            await board.start("started", tenant="acme")
            # Conflicts keep the values that were lost.
            async with await async_client.plans.open("board", me="rival") as rival:
                await rival.go_offline()
                for replica in (board, rival):
                    for item, text in (("named", SECRET), ("other", OTHER)):
                        replica[item].update(title=f"{text} of {replica.me}")
            assert len(await board.conflicts()) == 2

            await async_client.tenants.erase("acme")

            assert [conflict.item for conflict in await board.conflicts()] == ["other"]
            assert board.ids() == ["other"]
            await board.trim()
    assert [plan.name for plan in client.plans.list()] == ["board"]
    assert places_with(client, tmp_path, SECRET) == {}


def test_a_large_value_is_erased_after_its_task_is_forgotten(
    client: coordq.Client, tmp_path: Path
) -> None:
    engine = client.engine
    task = client.tasks.enqueue("plain", {"text": SECRET * erase_app.LARGE}, tenant="acme")
    shard = shard_of(task.id)
    root = keys.root(engine.namespace, shard)
    (name,) = engine.execute(shard, "ZRANGE", f"{root}blobs", 0, -1)
    engine.execute(shard, "ZADD", f"{root}blobs", 0, name)  # Its first check is due.
    blobs.sweep(engine, shard)
    task.cancel()
    engine.execute(shard, "DEL", keys.task(root, task.id), f"{root}task-history")

    assert client.tenants.erase("acme").deleted["large values"] == 1
    assert places_with(client, tmp_path, SECRET) == {}


@pytest.mark.long
def test_old_pages_and_expired_tasks_are_erased(client: coordq.Client, tmp_path: Path) -> None:
    """The errors fill several pages of the history and of the delivery log."""
    with client.bus.subscribe("orders", group="shop") as orders:
        for number in range(600):
            tenant, text = ("acme", SECRET) if number % 2 else ("globex", OTHER)
            last = client.bus.publish("orders", text, tenant=tenant)
            orders.receive(60).reject(text * 20)
            handle = client.tasks.enqueue("plain", {"text": ""}, tenant=tenant)
            handle.cancel(reason=text * 30)
            if number == 0:
                first = last
    client.tasks.purge_results()
    before = places_with(client, tmp_path, OTHER)
    assert any("older" in key for key in before)
    delivery = client.bus.delivery(first.id)

    client.tenants.erase("acme")

    assert places_with(client, tmp_path, SECRET) == {}
    assert client.history.info().tasks == 300
    assert client.bus.delivery(first.id) == delivery


@pytest.mark.long
def test_stores_that_cannot_be_reached_are_reported(
    client: coordq.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with InProcessWorker(client, agent, editor):
        fill_tenant(client, "acme", SECRET, "one")
    with monkeypatch.context() as elsewhere:
        elsewhere.delenv("COORDQ_BLOB_URL")
        elsewhere.delenv("COORDQ_MEMORY_STORE")
        with coordq.connect(client.engine.address.url, namespace=client.engine.namespace) as other:
            report = other.tenants.erase("acme", timeout=0)
    assert {problem.split()[0] for problem in report.problems} == {"Large", "Memories"}

    assert client.tenants.erase("acme").is_complete
    assert places_with(client, tmp_path, SECRET) == {}


def test_memories_are_erased_in_postgres(
    postgres: Any, redis_url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COORDQ_MEMORY_STORE", postgres.url)
    with coordq.connect(redis_url, namespace=namespace) as client:
        for tenant in ("acme", "acme.eu"):
            add_cold_memory(client, tenant, tenant)
        client.tenants.erase("acme")
        store, _ = client.memory._cold.open()
        assert [row.scope for row in store.page("", 10)] == ["tenant:acme.eu"]


def test_a_session_without_an_owner_goes_with_its_only_tenant(client: coordq.Client) -> None:
    """Sessions in the older format name no tenant, but their turns do."""
    client.bus.subscribe("@guest").close()
    own, shared = (
        client.sessions.open(participants=["guest", "absent"], agent="guest") for _ in range(2)
    )
    with InProcessWorker(client, agent, editor):
        for session, tenant in [(own, "acme"), (shared, "acme"), (shared, "globex")]:
            args = {"session": session.id, "text": tenant}
            client.tasks.run("say", args, tenant=tenant, wait_timeout=60)

    client.tenants.erase("acme")

    assert [session.id for session in client.sessions.list()] == [shared.id]
    assert [turn.body for turn in shared.transcript()] == ["globex"]


def test_only_the_limits_of_the_tenant_are_erased(client: coordq.Client) -> None:
    run_burst(client, agent)  # This declares the key `user:{tenant}:{text}`.
    kept = {"user", "user:globex:acme", "user:acme2:1", "model:acme", "tenant:acme:eu"}
    for name in [*kept, "user:acme:1", "tenant:acme"]:
        client.limits.set(name, rate="1/hour")

    assert client.tenants.erase("acme").deleted == {"limits": 2}
    assert {view.limiter for view in client.limits.list()} == kept


def test_a_handler_cannot_erase_itself(client: coordq.Client) -> None:
    own = coordq.Agent("own")

    @own.task
    def leave(ctx: coordq.SyncContext) -> None:
        with pytest.raises(InvalidInput, match="its own job or tenant"):
            ctx.client.tenants.erase("acme")

    with InProcessWorker(client, own):
        client.tasks.run("leave", tenant="acme", max_attempts=1, wait_timeout=60)


def test_the_commands_ask_first(client: coordq.Client, redis_url: str, namespace: str) -> None:
    shell = Shell(redis_url, namespace)
    first, second = (client.tasks.enqueue("plain", tenant="acme").id for _ in range(2))

    refused = shell("queue", "tenant", "erase", "acme")
    assert refused.exit_code == 2
    assert "Erase tenant acme (tasks: 2)?" in refused.stderr
    assert shell.line("task", "erase", first, "--dry-run") == f"would erase job {first} (tasks: 1)"

    assert shell.json("task", "erase", first, "--yes")["deleted"]["tasks"] == 1
    assert client.tasks.get(second).state == "ready"
    assert "backups" in shell("queue", "tenant", "erase", "acme", "--yes").stdout
    with pytest.raises(TaskNotFound):
        client.tasks.get(second)
