"""Tests of a worker process: what it runs, what it reports, and when it ends."""

from __future__ import annotations

import json
import signal
import urllib.error
import urllib.request
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq import Client, Context
from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.errors import InvalidOption, RedisUnreachable
from coordq.work.worker.settings import WorkerSettings
from coordq.work.worker.worker import run_until_stopped
from tests.fixtures.processes import NewWorker
from tests.lua_keys import lua_key
from tests.raising import raises_code
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.replay.deploys.releases import begin
from tests.work.worker.worker_process import WorkerProcess, started

pytestmark = pytest.mark.integration


def info(client: Client) -> dict[str, Any]:
    """Return the status of the only worker."""
    root = keys.root(client.namespace, 0)
    (name,) = client.engine.execute(0, "ZRANGE", keys.workers(root), 0, -1)
    text = client.engine.execute(0, "GET", keys.worker(root, name.decode()))
    status: dict[str, Any] = json.loads(text)
    return status


def test_worker_runs_a_task(new_worker: NewWorker, client: Client) -> None:
    """The simplest case, from end to end."""
    new_worker()

    assert client.tasks.run("echo", {"text": "hi"}, timeout=10) == "hi"


@pytest.mark.long
def test_tasks_are_shared_by_all_children(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """More processes do more work."""
    worker = new_worker(processes=3, concurrency=4)
    gate = tmp_path / "gate"

    client.tasks.enqueue_many([("gated", {"path": str(gate)})] * 12)
    wait_until(lambda: len(started(gate)) == 12, what="twelve starts")
    pids = Counter(pid for pid, *_ in started(gate))
    gate.touch()

    assert pids == dict.fromkeys(worker.children(), 4)


@pytest.mark.long
def test_a_child_is_listed_as_idle_again_after_its_task(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """Other processes leave tasks only to those that Redis lists."""
    new_worker(processes=2)
    gate = tmp_path / "gate"

    def idle_children() -> int:
        pattern = lua_key(keys.root(client.namespace, 0), "idle:<peers>", "*")
        lists = client.engine.execute(0, "KEYS", pattern)
        return sum(client.engine.execute(0, "ZCARD", key) for key in lists)

    wait_until(lambda: idle_children() == 2, what="two idle children")
    client.tasks.enqueue("gated", {"path": str(gate)})
    wait_until(lambda: idle_children() == 1, what="one idle child")
    gate.touch()
    wait_until(lambda: idle_children() == 2, what="two idle children again")


def test_a_full_child_passes_on_its_wakeup(
    new_worker: NewWorker, redis_url: str, namespace: str, tmp_path: Path
) -> None:
    """One shard fills its slot while the claim loop of the other still blocks."""
    url = f"{redis_url}?shards=2"
    gate = tmp_path / "gate"
    with coordq.connect(url, namespace=namespace) as client:
        new_worker(url, processes=1, concurrency=1, lease_s=60)
        idle_lists = f"*{namespace}*idle:*"
        wait_until(lambda: len(client.engine.execute(0, "KEYS", idle_lists)) >= 2)
        running = client.tasks.enqueue("gated", {"path": str(gate)})
        wait_until(lambda: started(gate), what="a full child")
        other = 1 - shard_of(running.id)
        marker = keys.marker(keys.root(namespace, other), "default", "pid")

        client.engine.execute(other, "ZADD", marker, 0, 1)

        wait_until(lambda: client.engine.execute(other, "EXISTS", marker), what="its return")
        gate.touch()


def test_concurrency_is_never_exceeded(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """There may be memory, or licences, for no more."""
    new_worker(concurrency=3)
    gate = tmp_path / "gate"

    handles = client.tasks.enqueue_many([("gated", {"path": str(gate)})] * 8)
    wait_until(lambda: len(started(gate)) == 3, what="three starts")
    running = client.queues.get("default").running
    gate.touch()
    for handle in handles:
        handle.result(timeout=60)

    assert running == 3


def test_sync_handler_does_not_delay_the_others(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """It runs in a thread."""
    new_worker()
    gate = tmp_path / "gate"
    slow = client.tasks.enqueue("blocking", {"path": str(gate)})
    wait_until(lambda: started(gate), what="the start")

    assert client.tasks.run("echo", {"text": "meanwhile"}, timeout=10) == "meanwhile"

    gate.touch()
    assert slow.result(timeout=60) == "done"


@pytest.mark.long
def test_delayed_task_starts_in_time(new_worker: NewWorker, client: Client) -> None:
    """Without the wakeup it would start later: both children block for at least eleven seconds."""
    new_worker(processes=2)

    handle = client.tasks.enqueue("echo", {"text": "later"}, delay=0.3)

    assert handle.result(timeout=8) == "later"


def test_running_task_can_be_cancelled(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """The command reaches the worker through its inbox, long before the next heartbeat."""
    new_worker(beat_s=200, lease_s=1000)
    handle = client.tasks.enqueue("gated", {"path": str(tmp_path / "gate")})
    wait_until(lambda: started(tmp_path / "gate"), what="the start")

    client.tasks.cancel(handle.id)

    wait_until(lambda: handle.describe().state == "cancelled", what="the end")


@pytest.mark.long
def test_cancel_that_missed_the_inbox_arrives_with_a_heartbeat(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """Pushed commands can be lost with a connection."""
    new_worker(beat_s=0.2, lease_s=5)
    handle = client.tasks.enqueue("gated", {"path": str(tmp_path / "gate")})
    wait_until(lambda: started(tmp_path / "gate"), what="the start")

    client.engine.execute(0, "SADD", keys.cancels(keys.root(client.namespace, 0)), handle.id)

    wait_until(lambda: handle.describe().state == "cancelled", what="the end")


def test_log_lines_of_a_task_are_complete_when_it_has_ended(
    new_worker: NewWorker, client: Client
) -> None:
    """The last lines may explain a failure."""
    new_worker()

    handle = client.tasks.enqueue("talkative", {"lines": 450})
    handle.result(timeout=60)

    lines = [str(line) for line in client.tasks.logs(handle.id)]
    assert len(lines) == 450
    assert "line 449" in lines[-1]
    progress = client.tasks.progress(handle.id)
    assert progress is not None
    assert (progress["done"], progress["total"], progress["fraction"]) == (450, 450, 1.0)


def test_sync_handler_can_enqueue_tasks(new_worker: NewWorker, client: Client) -> None:
    """In a thread, ctx.client is a sync client."""
    new_worker()

    follower = client.tasks.run("delegating", {"text": "next"}, timeout=10)

    assert client.tasks.result(follower, timeout=60) == "next"


def test_worker_reports_its_status(new_worker: NewWorker, client: Client) -> None:
    """`coordq fleet workers list` shows it, and the supervisor uses it."""
    worker = new_worker(processes=2, zone="rack-7", labels={"gpu": "no"}, beat_s=0.2, lease_s=2)

    def complete() -> bool:
        return len(info(client)["agents"]) == 1

    wait_until(complete, what="the agents")
    status = info(client)

    assert status["pid"] == worker.pid
    assert status["zone"] == "rack-7"
    assert status["labels"] == {"gpu": "no"}
    assert status["agents"][0]["name"] == "tester"
    assert "echo" in status["agents"][0]["tasks"]
    assert sorted(child["pid"] for child in status["children"]) == sorted(worker.children())


def test_worker_that_has_ended_is_not_listed(new_worker: NewWorker, client: Client) -> None:
    """`coordq fleet workers list` shows who is there."""
    worker = new_worker()

    assert worker.stop() == 0

    workers = keys.workers(keys.root(client.namespace, 0))
    assert client.engine.execute(0, "ZCARD", workers) == 0


# -- burst, recycling, reload ---------------------------------------------------------------------


def test_burst_worker_ends_when_no_task_is_left(
    tmp_path: Path, redis_url: str, client: Client
) -> None:
    """Cron jobs and CI use it."""
    handles = client.tasks.enqueue_many([("echo", {"text": "x"})] * 50)

    worker = WorkerProcess(tmp_path, redis_url, client.namespace, burst=True, processes=2)
    code = worker.start().wait()

    assert code == 0
    assert all(handle.describe().state == "succeeded" for handle in handles)


def test_burst_worker_waits_for_tasks_that_its_tasks_enqueue(
    tmp_path: Path, redis_url: str, client: Client
) -> None:
    """A burst ends when the work is done, not before."""
    (tmp_path / "chain.py").write_text(
        "from coordq.work.handlers.agent import Agent\n"
        "from coordq.work.handlers.context import Context\n"
        "agent = Agent('chain')\n"
        "@agent.task\n"
        "async def step(ctx: Context, left: int) -> int:\n"
        "    if left:\n"
        "        await ctx.client.tasks.enqueue('step', {'left': left - 1})\n"
        "    return left\n"
    )
    client.tasks.enqueue("step", {"left": 20})

    target = str(tmp_path / "chain.py")
    settings = {"targets": (target,), "burst": True, "processes": 2}
    code = WorkerProcess(tmp_path, redis_url, client.namespace, **settings).start().wait()

    assert code == 0
    assert client.queues.get("default").succeeded == 21


@pytest.mark.long
def test_child_is_replaced_after_max_tasks(new_worker: NewWorker, client: Client) -> None:
    """--max-tasks-per-child limits what a library that leaks memory can do."""
    worker = new_worker(max_tasks=10, concurrency=2)

    handles = client.tasks.enqueue_many([("pid", {})] * 40)
    pids = [handle.result(timeout=60) for handle in handles]

    assert max(pids.count(pid) for pid in pids) <= 10 + 2
    assert len(set(pids)) >= 3
    assert worker.running


@pytest.mark.long
def test_child_that_uses_too_much_memory_is_replaced(new_worker: NewWorker) -> None:
    """Every child uses more than the one megabyte of this test."""
    worker = new_worker(max_rss_mb=1)

    worker.wait_for("MiB of memory")
    worker.wait_for("serves:", times=2)


@pytest.mark.long
def test_changed_code_is_reloaded(new_worker: NewWorker, client: Client) -> None:
    """Developers do not restart a worker by hand."""
    worker = new_worker(reload=True)
    assert client.tasks.run("echo", {"text": "old"}, timeout=10) == "old"

    text = worker.file.read_text()
    worker.file.write_text(text.replace("return text\n", "return text.upper()\n"))
    worker.wait_for("serves:", times=2)

    wait_until(lambda: client.tasks.run("echo", {"text": "new"}, timeout=10) == "NEW")


@pytest.mark.long
def test_reloaded_code_tries_the_tasks_that_its_worker_has_held(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """With a fixed name for the release, only the time tells the two versions apart."""
    code = """
import coordq
agent = coordq.Agent("shop")

@agent.task
async def job(ctx: coordq.Context) -> None:
    await ctx.wait_approval(KEY)
"""

    async def job(ctx: Context) -> None:
        await ctx.wait_approval("refund")

    (tmp_path / "tester.py").write_text(code.replace("KEY", "'other'"))
    handle = begin(client, job)
    client.tasks.approve(handle.id)
    worker = new_worker(reload=True, release="dev")
    wait_until(lambda: handle.describe().held)

    worker.file.write_text(code.replace("KEY", "'refund'"))

    handle.result(timeout=10)


@pytest.mark.long
def test_broken_code_can_be_corrected_during_reload(new_worker: NewWorker, client: Client) -> None:
    """A typing error must not end the worker."""
    worker = new_worker(reload=True)
    text = worker.file.read_text()

    worker.file.write_text(text + "\nthis is no python\n")
    worker.wait_for("cannot load")
    worker.file.write_text(text)

    worker.wait_for("serves:", times=2)
    assert client.tasks.run("echo", {"text": "well"}, timeout=10) == "well"


# -- errors at the start --------------------------------------------------------------------------


def test_code_that_cannot_be_loaded_ends_the_worker(
    tmp_path: Path, redis_url: str, namespace: str
) -> None:
    """The log has the traceback, and a summary with file, line and cause."""
    (tmp_path / "tester.py").write_text("import os\nimport nonexistent_module\n")

    worker = WorkerProcess(tmp_path, redis_url, namespace, processes=2).start(ready=False)

    assert worker.wait() == 1
    assert "tester.py:2" in worker.log()
    assert "nonexistent_module" in worker.log()
    assert "Traceback" in worker.log()


@pytest.mark.long
def test_children_that_crash_before_they_serve_end_the_worker(
    tmp_path: Path, redis_url: str, namespace: str
) -> None:
    """Otherwise a crash during the import would be repeated forever."""
    (tmp_path / "tester.py").write_text("import os\nos._exit(3)\n")

    worker = WorkerProcess(tmp_path, redis_url, namespace).start(ready=False)

    assert worker.wait() == 1
    assert "no child became ready" in worker.log()


def test_invalid_settings_are_refused_before_the_start() -> None:
    """No process is started for a mistake."""
    for wrong in (
        {"targets": ()},
        {"processes": 0},
        {"concurrency": 100_000},
        {"beat_s": 5.0, "lease_s": 10.0},
        {"stall_after_s": 0.0},
    ):
        with pytest.raises(InvalidOption):
            run_until_stopped(WorkerSettings(**{"targets": ("x.py",), **wrong}))  # type: ignore[arg-type]
    with raises_code("invalid-name"):
        run_until_stopped(WorkerSettings(targets=("x.py",), queues=(("no spaces", 1),)))


def test_settings_are_passed_to_a_child_unchanged() -> None:
    """They cross a process boundary as text."""
    settings = WorkerSettings(targets=("a", "b"), queues=(("q", 2),), labels={"k": "v"})

    assert WorkerSettings.from_dict(json.loads(json.dumps(settings.to_dict()))) == settings


@pytest.mark.long
def test_worker_without_redis_reports_the_address(tmp_path: Path, namespace: str) -> None:
    """A wrong address is the usual mistake."""
    worker = WorkerProcess(tmp_path, "redis://127.0.0.1:1", namespace).start(ready=False)

    assert worker.wait() != 0
    assert RedisUnreachable.__name__ in worker.log()


# -- health checks and diagnosis ------------------------------------------------------------------


def test_health_is_served_over_http(new_worker: NewWorker) -> None:
    """Kubernetes and Docker Compose use the status code."""
    worker = new_worker(health_port=0)
    worker.wait_for("health at http")
    url = worker.log().split("health at ")[1].split("/healthz")[0]

    assert _get(f"{url}/healthz") == (200, True)
    assert _get(f"{url}/readyz") == (200, True)
    assert _get(f"{url}/other")[0] == 404


def test_draining_worker_is_healthy_but_not_ready(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """An orchestrator must neither route work to it nor kill it."""
    worker = new_worker(health_port=0)
    worker.wait_for("health at http")
    url = worker.log().split("health at ")[1].split("/healthz")[0]
    client.tasks.enqueue("gated", {"path": str(tmp_path / "gate")})
    wait_until(lambda: started(tmp_path / "gate"), what="the start")

    worker.signal(signal.SIGTERM)
    worker.wait_for("draining")

    assert _get(f"{url}/healthz")[0] == 200
    assert _get(f"{url}/readyz")[0] == 503
    (tmp_path / "gate").touch()
    assert worker.wait() == 0


def test_occupied_health_port_is_refused_before_the_start(
    tmp_path: Path, redis_url: str, redis_server: Server, namespace: str
) -> None:
    """A worker without the expected health checks would be worse than none."""
    settings = {"health_port": redis_server.port}

    worker = WorkerProcess(tmp_path, redis_url, namespace, **settings).start(ready=False)

    assert worker.wait() != 0
    assert InvalidOption.__name__ in worker.log()
    assert "serves:" not in worker.log()


def test_sigusr1_prints_the_stacks_of_all_threads(new_worker: NewWorker) -> None:
    """That is how one finds out what a worker hangs on."""
    worker = new_worker(processes=2)
    wait_until(lambda: worker.log().count("serves:") == 2)

    worker.signal(signal.SIGUSR1)

    worker.wait_for("most recent call first")
    wait_until(lambda: worker.log().count("writes its stacks") == 2)


def test_stacks_show_where_an_async_handler_waits(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """It is on the stack of no thread."""
    worker, gate = new_worker(), tmp_path / "gate"
    handle = client.tasks.enqueue("gated", {"path": str(gate)})
    wait_until(lambda: started(gate))

    client.workers.dump_stacks(client.workers.list()[0].name)

    worker.wait_for("await asyncio.sleep(0.02)")
    assert f"task {handle.id} (gated) waits at" in worker.log()
    gate.touch()
    assert handle.result(timeout=60) == 1


def test_a_misspelt_queue_is_pointed_out(new_worker: NewWorker) -> None:
    """Other names are not, since a producer may choose any queue."""
    worker = new_worker(queues=(("defualt", 1), ("reports", 1)))

    worker.wait_for("no task names the queue 'defualt'; did you mean 'default'?")
    assert "'reports'" not in worker.log()


@pytest.mark.long
def test_log_lines_may_be_json(new_worker: NewWorker) -> None:
    """Every line names the worker."""
    worker = new_worker(log_format="json", name="web")
    worker.stop()

    lines = [json.loads(line) for line in worker.log().splitlines()]

    assert {line["level"] for line in lines} <= {"info", "warning"}
    assert all(line["worker"].startswith(f"web.{worker.pid}") for line in lines)


def _get(url: str) -> tuple[int, bool]:
    try:
        with urllib.request.urlopen(url, timeout=30) as reply:  # noqa: S310 - our own address
            return reply.status, json.load(reply)["healthy"]
    except urllib.error.HTTPError as error:
        with error:
            return error.code, False


def test_a_total_timeout_stops_a_task_that_fills_the_last_slot(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """Redis notices it at the next claim, but a full worker claims nothing."""
    gate = tmp_path / "gate"
    new_worker(concurrency=1, beat_s=0.2, lease_s=60)

    handle = client.tasks.enqueue("gated", {"path": str(gate)}, total_timeout=0.5)

    wait_until(lambda: handle.describe().state == "failed", what="the end of the task")
    assert handle.describe().reason == "deadline"
