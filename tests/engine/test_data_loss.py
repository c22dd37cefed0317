"""Redis comes back with older data or none: it is reported once, and nobody waits in vain."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.base.clock import now_ms, redis_now_ms
from coordq.base.ids import new_id
from coordq.engine import keys, scripts
from coordq.engine.data_loss import RECENT_MS, LossDetector
from coordq.engine.durability import skip_replica_wait
from coordq.errors import FlowNotFound, TaskFailed, TaskNotFound
from coordq.fleet.topology._sync.current import TopologyCache
from coordq.interfaces.checks.durability_checks import check_data_losses
from coordq.interfaces.checks.inspection import Inspection
from coordq.testing import InProcessWorker
from coordq.work.flows.calls import stage_pages
from coordq.work.journal.model import WriteLabel
from tests.fixtures.processes import NewSupervisor, NewWorker
from tests.raising import raises_code
from tests.redis_users import add_user
from tests.replicas import Pair, cut
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.journal.output_helpers import emit_call
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

ROOT = keys.root("main", 0)


@pytest.fixture
def server(new_server: Callable[..., Server]) -> Server:
    return new_server()


@pytest.fixture
def client(server: Server) -> Iterator[Client]:
    with coordq.connect(server.url) as connected:
        connected.tasks.enqueue("first", queue="other")
        yield connected


def roll_back(server: Server) -> None:
    """Returns to the last SAVE, or to nothing."""
    server.kill9()
    server.start()


def add_mark(server: Server) -> None:
    """Adds a mark without waiting until the next is due."""
    (last,) = server.ask("ZRANGE", f"{ROOT}marks", -1, -1)
    server.ask("ZADD", f"{ROOT}marks", int(last) + 1, int(last) + 1)


def reported(client: Client) -> list[str]:
    return [event.kind for event in client.events(after="0") if "data-loss" in event.kind]


@pytest.mark.quick
def test_a_client_alone_notices_an_emptied_redis_on_each_shard(server: Server) -> None:
    """FLUSHALL breaks no connection."""
    with coordq.connect(f"{server.url}?shards=2") as client:
        lost = [client.tasks.enqueue("a", unique=str(number)) for number in range(10)]
        server.ask("FLUSHALL")

        for handle in lost:
            with pytest.raises(TaskNotFound, match="has lost all data"):
                handle.result(30)
        for items in (lost[0].stream(), lost[0].follow()):
            with pytest.raises(TaskNotFound, match="has lost all data"):
                next(items)
        assert reported(client) == ["data-loss", "data-loss"]


async def test_the_async_client_notices_a_loss_too(server: Server) -> None:
    """It has an engine of its own."""
    async with coordq.connect_async(server.url) as client:
        await client.tasks.enqueue("a")
        server.ask("FLUSHALL")
        handle = await client.tasks.enqueue("a")
        assert server.ask("LLEN", f"{ROOT}data-losses") == 1

        server.ask("FLUSHALL")
        with pytest.raises(TaskNotFound, match="has lost all data"):
            await handle.describe()


@pytest.mark.quick
def test_racing_processes_report_and_log_a_loss_once(
    server: Server, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """Although a process that has missed the lost mark is first, and Redis is full."""
    server.ask("SAVE")
    add_mark(server)
    detectors = [LossDetector("plain") for _ in range(8)]
    for number, detector in enumerate(detectors):
        detector.process_name = f"w{number}"
        client.engine.run(detector.check(0, durable=False))
    roll_back(server)
    server.config(maxmemory="1")
    client.fleet.data_losses()

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda one: client.engine.run(one.check(0, durable=False)), detectors * 2))

    assert [loss.certain for loss in client.fleet.data_losses()] == [True]
    assert reported(client) == ["possible-data-loss", "data-loss"]
    assert caplog.text.count("Redis has lost writes") == 1


@pytest.mark.quick
@pytest.mark.parametrize("rights", ["+info", "-info"])
def test_a_loss_after_the_last_mark_is_reported_as_possible(
    new_server: Callable[..., Server], rights: str
) -> None:
    """No process has to live through it. A broken connection alone is no reason."""
    server = new_server()
    server.ask("ACL", "SETUSER", "default", rights)
    with coordq.connect(server.url) as client:
        client.tasks.enqueue("a")
        server.ask("CLIENT", "KILL", "TYPE", "normal")
        assert client.fleet.data_losses() == []
        server.ask("SAVE")
        lost = client.tasks.enqueue("a")
    roll_back(server)
    server.ask("ACL", "SETUSER", "default", rights)

    with coordq.connect(server.url) as client, pytest.raises(TaskNotFound, match="may have lost"):
        client.tasks.get(lost.id)


def test_doctor_does_not_warn_of_a_possible_loss(server: Server, client: Client) -> None:
    """With `--strict`, maintenance of Redis would stop deploys for a day."""
    server.ask("SAVE")
    roll_back(server)

    assert [finding.grade for finding in check_data_losses(Inspection(client))] == ["info"]


def test_a_user_who_only_reads_is_told_of_a_loss(server: Server, client: Client) -> None:
    """Also the second time, although nothing was stored."""
    lost = client.tasks.enqueue("a")
    with coordq.connect(add_user(server, "reader", "main")) as reader:
        reader.tasks.get(lost.id)
        server.ask("FLUSHALL")
        for _ in range(2):
            with pytest.raises(TaskNotFound, match="has lost all data"):
                reader.tasks.get(lost.id)


def test_reports_age_and_explain_only_their_period(server: Server, client: Client) -> None:
    """Doctor must not warn for ever."""
    for days in (8, 2, 0.5):
        until_ms = redis_now_ms() - int(days * RECENT_MS)
        server.ask("RPUSH", f"{ROOT}data-losses", f"{until_ms - 5000} {until_ms} 1 ")
    expired = client.tasks.enqueue("a")
    server.ask("DEL", f"{ROOT}t:{expired.id}")

    assert [finding.grade for finding in check_data_losses(Inspection(client))] == ["warn", "info"]
    with pytest.raises(TaskNotFound, match="has expired"):
        expired.describe()


def test_a_mark_that_was_trimmed_is_no_loss(server: Server, client: Client) -> None:
    """A client may be idle for longer than marks are kept."""
    add_mark(server)
    client.fleet.data_losses()
    known = int(server.ask("ZPOPMAX", f"{ROOT}marks")[0])
    server.ask("ZADD", f"{ROOT}marks", *(known + 1 + number // 2 for number in range(2 * 599)))

    assert client.fleet.data_losses() == []


@pytest.mark.parametrize("durable", [False, True])
def test_a_failover_that_loses_only_unconfirmed_marks(
    server_binary: Path, *, durable: bool
) -> None:
    """With `durability=replicas` that is no loss."""
    detector = LossDetector("sentinel")
    with skip_replica_wait(), Pair(server_binary) as pair, coordq.connect(pair.master.url) as old:
        old.engine.run(detector.check(0, durable=durable))
        wait_until(lambda: pair.replica.ask("EXISTS", f"{ROOT}marks"))
        cut(pair.master)
        add_mark(pair.master)
        old.engine.run(detector.check(0, durable=durable))
        pair.replica.ask("REPLICAOF", "NO", "ONE")
        with coordq.connect(pair.replica.url) as new:
            new.engine.loss_detector.start_watching(0)
            new.engine.run(detector.check(0, durable=durable))

    assert [loss.certain for loss in detector.losses(0)] == ([] if durable else [True])


@pytest.mark.parametrize("role", ["worker", "supervisor"])
def test_a_process_alone_reports_a_rollback(
    server: Server, namespace: str, new_worker: NewWorker, new_supervisor: NewSupervisor, role: str
) -> None:
    """The metrics show its report."""
    from tests.scraping import scrape_fleet

    (new_worker if role == "worker" else new_supervisor)(server.url)
    root = keys.root(namespace, 0)
    wait_until(lambda: server.ask("EXISTS", f"{root}marks"))
    server.ask("SAVE")
    saved = server.ask("ZCARD", f"{root}marks")
    wait_until(lambda: server.ask("ZCARD", f"{root}marks") > saved + 1)
    roll_back(server)

    with coordq.connect(server.url, namespace=namespace) as client:
        wait_until(lambda: "data-loss" in reported(client))
        assert scrape_fleet(client)("coordq_last_data_loss_timestamp_seconds", kind="certain") > 0


@pytest.mark.quick
def test_nobody_waits_for_a_flow_whose_start_was_lost(server: Server, client: Client) -> None:
    """It would stay `building` for an hour."""
    flow = coordq.Flow("f")
    flow.task("a")
    compiled = flow.compile(0)
    client.engine.run_many(stage_pages(compiled))
    server.ask("SAVE")
    handle = client.flows.run(compiled)
    roll_back(server)
    server.ask("HINCRBY", f"{ROOT}flow:{handle.id}", "created", -60_000)

    with pytest.raises(FlowNotFound, match="lost writes"):
        handle.result(30)
    with pytest.raises(FlowNotFound, match="lost writes"):
        list(handle.follow(30))
    with pytest.raises(TaskNotFound, match="lost writes"):
        client.tasks.result(compiled.nodes[0].id, timeout=30)


@pytest.mark.parametrize("second_run", [[7], [7, 2, 9]])
def test_a_reader_drops_chunks_that_were_lost(
    server: Server, client: Client, second_run: list[int]
) -> None:
    """Even if the next run has overtaken it, with an equal chunk at its position."""

    def run(chunks: list[int]) -> None:
        claim = ShardClient(client.engine).claim_only()
        for index, chunk in enumerate(chunks):
            client.engine.run(emit_call(claim.key, WriteLabel(index + 1), "", index, b"%d" % chunk))

    ShardClient(client.engine).enqueue()
    (task,) = [task for task in client.tasks.list() if task.name != "first"]
    server.ask("SAVE")
    run([1, 2])
    stream = client.tasks.stream(task.id, timeout=30)
    _, last = islice(stream, 2)
    roll_back(server)
    run(second_run)

    drop = next(stream)
    assert (drop.kind, drop.index) == ("drop", 0)
    assert [item.chunk for item in islice(stream, len(second_run))] == second_run
    with raises_code("output-lost"):
        next(client.tasks.stream(task.id, after=last.cursor))


def test_a_follower_gets_the_turns_that_replace_lost_ones(server: Server, client: Client) -> None:
    """They have the numbers of turns that it has seen."""
    session = client.sessions.open(agent="ann")
    session.say("kept")
    server.ask("SAVE")
    session.say("lost")
    said = (turn.body for turn in session.follow() if turn.kind == "say")
    assert list(islice(said, 2)) == ["kept", "lost"]
    roll_back(server)
    session.say("new")
    session.close()

    assert list(said) == ["new"]


def test_caches_forget_what_was_lost(server: Server, client: Client) -> None:
    """Their versions look current once Redis has had other changes."""
    cache = TopologyCache(client.engine)
    client.agents.register("kept")
    server.ask("SAVE")
    client.agents.register("lost")
    client.topology.set("star", ["kept", "lost"])
    before = cache.compare(1)
    client.agents.list()
    roll_back(server)
    with coordq.connect(server.url) as other:
        other.agents.register("new")
        other.topology.set("star", ["kept", "new"])

    assert cache.compare(2) is not before
    assert [agent.name for agent in client.agents.list()] == ["kept", "new"]


def test_a_subscription_does_not_wait_on_a_lost_group(server: Server, client: Client) -> None:
    """No message would ever come."""
    with client.bus.subscribe("news", group="readers") as news:
        roll_back(server)
        with raises_code("group-not-found"):
            news.receive(timeout=30)


def test_a_wrong_id_leaves_no_marks_on_a_shard_that_does_not_exist(
    server: Server, client: Client
) -> None:
    """Nobody would ever delete them."""
    with pytest.raises(TaskNotFound):
        client.tasks.get(new_id(7))

    assert server.ask("KEYS", f"{keys.root('main', 7)}*") == []


def test_a_handler_that_waits_for_a_lost_task_is_told_of_the_loss(
    server: Server, client: Client
) -> None:
    """Its error must not blame the retention."""
    agent = coordq.Agent("ada")
    lost = client.tasks.enqueue("a")

    @agent.task(max_attempts=1)
    async def waits(ctx: coordq.Context) -> None:
        await ctx.wait_for(lost.id)

    server.ask("FLUSHALL")
    handle = client.tasks.enqueue("waits", max_attempts=1)
    with InProcessWorker(client, agent), pytest.raises(TaskFailed, match="has lost all data"):
        handle.result(30)


def count_losses(
    server: Server, root: str, *, kind: str = "plain", durable: bool = False, repaired_ms: int = 0
) -> int:
    """Runs the check without an engine, which would make checks of its own."""
    source = scripts.load("engine/check_data_loss").source
    *_, reports = server.ask("EVAL", source, 1, root, 0, 1, kind, int(durable), "", repaired_ms, 0)
    return len(reports)


@pytest.mark.parametrize(
    ("options", "setting", "losses"),
    [
        pytest.param({}, "", 1, id="failover"),
        pytest.param({"durable": True}, "", 0, id="durable by its URL"),
        pytest.param({}, "replicas", 0, id="durable by the setting"),
        pytest.param({"durable": True}, "off", 1, id="turned off"),
        pytest.param({"kind": "cluster"}, "", 0, id="a hash slot that has moved"),
        pytest.param({"kind": "embedded"}, "", 0, id="embedded"),
        pytest.param({"kind": "fake"}, "", 0, id="fake"),
    ],
)
def test_another_server_is_a_possible_loss_unless_the_change_was_safe(
    redis_server: Server, namespace: str, options: dict[str, Any], setting: str, losses: int
) -> None:
    """The last mark is from another server, although this one was running already."""
    root, mark = keys.root(namespace, 0), now_ms() + 60_000
    redis_server.ask("ZADD", f"{root}marks", mark, mark)
    redis_server.ask("HSET", f"{root}marks:server", "run", "a", "replid", "b")
    if setting:
        redis_server.ask("HSET", keys.meta(root), "durability", setting)

    assert count_losses(redis_server, root, **options) == losses


@pytest.mark.parametrize(("after_mark_ms", "losses"), [(-1, 0), (1, 1), (3_600_000, 0)])
def test_a_repair_of_the_embedded_server_is_a_possible_loss_of_what_came_before(
    redis_server: Server, namespace: str, after_mark_ms: int, losses: int
) -> None:
    """A time in the future is wrong, and would be reported again and again."""
    root, mark = keys.root(namespace, 0), now_ms() - 60_000
    redis_server.ask("ZADD", f"{root}marks", mark, mark)

    found = count_losses(redis_server, root, kind="embedded", repaired_ms=mark + after_mark_ms)

    assert found == losses


def test_old_marks_are_trimmed_and_a_damaged_report_is_ignored(
    redis_server: Server, namespace: str
) -> None:
    """The first mark stays, since it tells a loss of everything from a loss of the end."""
    root = keys.root(namespace, 0)
    redis_server.ask("ZADD", f"{root}marks", *(1 + number // 2 for number in range(2 * 600)))
    redis_server.ask("RPUSH", f"{root}data-losses", "junk")

    assert count_losses(redis_server, root) == 0
    assert redis_server.ask("ZRANGE", f"{root}marks", 0, 1) == [b"1", b"3"]


def test_a_loss_is_joined_only_with_a_report_of_the_same_period(
    redis_server: Server, namespace: str
) -> None:
    """A report of a later period must not swallow it."""
    root, mark = keys.root(namespace, 0), now_ms() - 60_000
    redis_server.ask("ZADD", f"{root}marks", mark, mark)
    redis_server.ask("RPUSH", f"{root}data-losses", f"{mark + RECENT_MS} {mark + 2 * RECENT_MS} 1 ")

    assert count_losses(redis_server, root, repaired_ms=mark + 1) == 2


@pytest.mark.parametrize("facts", [{}, {"id": "no-id"}])
def test_only_an_id_can_be_explained_by_a_loss(facts: dict[str, Any]) -> None:
    """Anything else has no time of creation."""
    error = TaskNotFound("There is no such task.", **facts)

    assert LossDetector("plain").explain(error) is error


def watcher(client: Client) -> Callable[..., bool]:
    """Returns the check of a worker, which has made its first one."""
    detector = LossDetector("plain")
    detector.process_name = "w"

    def check(*, is_last: bool = False) -> bool:
        return client.engine.run(detector.check(0, durable=False, marking=True, is_last=is_last))

    check()
    return check


def test_eviction_is_reported_once_and_explains_older_tasks(server: Server, client: Client) -> None:
    """The policy alone is a possible loss, and a new process would refuse to connect."""
    old = client.tasks.enqueue("a")
    server.config(maxmemory="100mb", maxmemory_policy="volatile-ttl")
    assert [(loss.eviction, loss.certain) for loss in client.fleet.data_losses()] == [(True, False)]

    server.ask("PERSIST", f"{ROOT}data-losses")
    server.ask("EXPIRE", f"{ROOT}t:{old.id}", 1000)
    server.config(maxmemory="1")
    wait_until(lambda: not server.ask("EXISTS", f"{ROOT}t:{old.id}"))
    server.config(maxmemory="100mb")

    with pytest.raises(TaskNotFound, match="has evicted keys"):
        old.describe()
    assert [loss.certain for loss in client.fleet.data_losses()] == [False, True]
    assert reported(client) == ["possible-data-loss", "data-loss"]


@pytest.mark.parametrize("persistence", [{"appendonly": "yes"}, {"save": "3600 1"}])
def test_a_restart_after_the_fleet_has_stopped_is_not_reported(
    new_server: Callable[..., Server], persistence: dict[str, str]
) -> None:
    """As with `docker compose down`, and `up` on the next day."""
    server = new_server(**persistence)
    with coordq.connect(server.url) as client:
        client.tasks.enqueue("a")
        watcher(client)(is_last=True)
    server.ask("DEL", f"{ROOT}marks")
    server.ask("ZADD", f"{ROOT}marks", 1, 1)
    server.restart()

    with coordq.connect(server.url) as client:
        assert client.fleet.data_losses() == []
        assert reported(client) == []


def test_a_task_after_the_fleet_has_stopped_shows_that_more_may_have_come(
    server: Server, client: Client
) -> None:
    """Clients go on while a fleet is scaled to zero."""
    watcher(client)(is_last=True)
    client.tasks.enqueue("a")
    server.ask("SAVE")
    roll_back(server)

    assert [loss.certain for loss in client.fleet.data_losses()] == [False]


@pytest.mark.parametrize(("name", "losses"), [("w", 0), ("gone", 1)])
def test_only_the_process_that_added_the_last_mark_confirms_a_restart(
    server: Server, client: Client, name: str, losses: int
) -> None:
    """If it has died with Redis, nobody knows how old the data is."""
    check = watcher(client)
    (last,) = server.ask("ZRANGE", f"{ROOT}marks", -1, -1)
    server.ask("RPUSH", f"{ROOT}data-losses", f"{int(last)} {now_ms() - 60_000} u {name}")
    check()

    assert len(client.fleet.data_losses()) == len(reported(client)) == losses


@pytest.mark.long
@pytest.mark.parametrize("persistence", [{"appendonly": "yes"}, {"save": "3600 1"}])
def test_a_real_fleet_reports_no_clean_restart(
    new_server: Callable[..., Server],
    namespace: str,
    new_worker: NewWorker,
    new_supervisor: NewSupervisor,
    persistence: dict[str, str],
) -> None:
    """Neither while it runs, nor after it has stopped."""
    server = new_server(**persistence)
    key = f"{keys.root(namespace, 0)}data-losses"

    def kinds() -> set[bytes]:
        return {report.split()[2] for report in server.ask("LRANGE", key, 0, -1)}

    processes = [new_supervisor(server.url), new_worker(server.url)]
    server.restart()
    assert wait_until(lambda: kinds() - {b"u"}) == {b"r"}

    for process in processes:
        os.kill(process.pid, signal.SIGTERM)
    wait_until(lambda: all("ended" in process.log().splitlines()[-1] for process in processes))
    server.restart()
    with coordq.connect(server.url, namespace=namespace) as client:
        assert client.fleet.data_losses() == []
    assert kinds() == {b"r"}
