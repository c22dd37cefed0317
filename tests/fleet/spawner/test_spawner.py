"""Tests of the spawner: it starts the workers of a fleet file, restarts and stops them."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from coordq import Agent, Backoff, Client, Context
from coordq.base.process_table import signal_session
from coordq.testing import run_burst
from tests.fixtures.commands import Shell
from tests.fixtures.processes import NewSpawner
from tests.fleet.spawner.spawner_process import GROUP, SpawnerProcess, events
from tests.interfaces.test_cli_doctor_fleet import checks
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.shard_client import ShardClient
from tests.work.worker.worker_process import started

pytestmark = pytest.mark.integration

IDLE = '[groups.web]\ntargets = "./tester.py"\nworkers = 0\n'
"""A fleet without workers, for tests of the spawner alone."""


@pytest.fixture
def gate(tmp_path: Path) -> Path:
    """The file that the running tasks of a test wait for."""
    return tmp_path / "gate"


def alive(pid: int) -> bool:
    """Return whether a process runs; a zombie does not."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


@pytest.mark.long
def test_workers_run_with_the_settings_of_their_group(
    new_spawner: NewSpawner, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Options of the spawner itself do not apply to its workers."""
    monkeypatch.setenv("COORDQ_WORKER_ZONE", "the spawner's")
    spawner = new_spawner(f'name = "shop"\n{GROUP}environment.LEVEL = "high"\n')
    spawner.wait_until_serving()
    about = client.tasks.enqueue("about").result(timeout=60)
    (view,) = client.workers.list()
    status = spawner.status()

    assert about == {"level": "high", "secret": None, "folder": str(tmp_path)}
    assert view.name.startswith(f"shop.web.1.{spawner.workers()[0]}-")
    assert (status["name"], status["state"]) == ("shop", "running")
    wait_until(lambda: spawner.group()["state"] == "running")
    assert [worker["worker"] for worker in spawner.group()["workers"]] == [view.name]
    spawner.wait_for("web.1 | said by a handler")
    assert spawner.stop() == 0
    assert (client.workers.list(), spawner.status()) == ([], {})
    assert [event[0] for event in events(client, "process-started", "process-exited")] == [
        "process-started"
    ]


@pytest.mark.long
@pytest.mark.parametrize("killed", ["tree", "parent"])
def test_killed_worker_is_replaced_and_its_tasks_run_again(
    new_spawner: NewSpawner, shell: Shell, client: Client, gate: Path, killed: str
) -> None:
    """The tasks do not wait for the end of their lease, because the exit proves the crash."""
    spawner = new_spawner(GROUP)
    spawner.wait_until_serving()
    handle = client.tasks.enqueue("gated", {"path": str(gate)})
    wait_until(lambda: started(gate), what="the start")

    (pid,) = spawner.workers()
    (signal_session if killed == "tree" else os.kill)(pid, signal.SIGKILL)
    wait_until(lambda: len(started(gate)) == 2, what="the second start")
    gate.touch()

    assert handle.result(timeout=60) == 1, "a crash costs no attempt"
    if killed == "tree":
        assert handle.describe().crashes == 1, "a crash was counted"
    assert not alive(started(gate)[0][0]), "no process of the old worker is left"
    wait_until(lambda: events(client, "process-exited"))
    ((_, subject, detail),) = events(client, "process-exited")
    assert subject in checks(shell)["crashes"]["processes"]
    assert f".{pid}-" in subject
    assert "was killed by SIGKILL" in detail
    wait_until(lambda: spawner.group()["restarts"] == 1)
    pids = [worker.info["pid"] for worker in client.workers.list()]
    assert pid not in pids, "the old worker is not listed"
    assert spawner.group()["last_exit"] == "was killed by SIGKILL"


@pytest.mark.long
def test_worker_that_cannot_start_is_given_up(new_spawner: NewSpawner, client: Client) -> None:
    """It has reached its restart limit. When no other worker is left, the spawner ends with 1."""
    spawner = new_spawner(
        f"{IDLE}[groups.bad]\ntargets = 'no_such_module'\nrestart = {{ max_restarts = 1 }}"
    )

    assert spawner.wait() == 1
    ((_, group, detail),) = events(client, "restart-limit-reached")
    assert group == "bad"
    assert detail == "worker 1: ended 2 times within 1m, the last one exited with 1"
    assert "no_such_module" in spawner.log()


@pytest.mark.long
def test_workers_finish_their_tasks_when_the_spawner_is_killed(
    new_spawner: NewSpawner, client: Client, gate: Path
) -> None:
    """Also tasks that print, though nobody reads their output. Then the workers end."""
    spawner = new_spawner(GROUP)
    spawner.wait_until_serving()
    handle = client.tasks.enqueue("chatty", {"path": str(gate)})
    wait_until(lambda: started(gate), what="the start")

    spawner.signal(signal.SIGKILL)
    spawner.wait()
    wait_until(lambda: _states(client) == ["draining"], what="the worker to drain")
    later = client.tasks.enqueue("echo", {"text": "not here"})
    gate.touch()

    assert handle.result(timeout=60) == "done"
    wait_until(lambda: not alive(spawner.workers()[0]), what="the worker's end")
    assert (handle.describe().attempt, later.describe().state) == (1, "ready")


def _states(client: Client) -> list[str]:
    return [worker.info["state"] for worker in client.workers.list()]


@pytest.mark.long
def test_second_sigterm_releases_running_tasks(
    new_spawner: NewSpawner, client: Client, gate: Path
) -> None:
    """The first one lets them finish."""
    spawner = new_spawner(GROUP)
    spawner.wait_until_serving()
    handle = client.tasks.enqueue("gated", {"path": str(gate)})
    wait_until(lambda: started(gate), what="the start")

    spawner.signal(signal.SIGTERM)
    wait_until(lambda: _states(client) == ["draining"])
    wait_until(lambda: spawner.status()["state"] == "draining")
    spawner.signal(signal.SIGTERM)

    assert spawner.wait() == 0
    assert (handle.describe().state, handle.describe().attempt, handle.describe().crashes) == (
        "ready",
        0,
        0,
    )


@pytest.mark.long
def test_sigquit_ends_everything_at_once(
    new_spawner: NewSpawner, client: Client, gate: Path
) -> None:
    """Running tasks are back in their queue without a counted crash."""
    spawner = new_spawner(GROUP)
    spawner.wait_until_serving()
    handle = client.tasks.enqueue("gated", {"path": str(gate)})
    wait_until(lambda: started(gate), what="the start")
    spawner.signal(signal.SIGQUIT)

    assert spawner.wait() == 1
    assert (handle.describe().state, handle.describe().crashes) == ("ready", 0)
    assert not alive(started(gate)[0][0])
    assert client.workers.list() == []


@pytest.mark.long
def test_worker_that_does_not_end_is_killed(
    new_spawner: NewSpawner, client: Client, gate: Path
) -> None:
    """It gets some seconds more than its drain timeout."""
    spawner = new_spawner(GROUP + "limits.drain_timeout = 0")
    spawner.wait_until_serving()
    handle = client.tasks.enqueue("gated", {"path": str(gate)})
    wait_until(lambda: started(gate), what="the start")
    signal_session(spawner.workers()[0], signal.SIGSTOP)

    assert spawner.order(do="drain", group="web")[0] == "drained: web"
    assert not alive(spawner.workers()[0])
    wait_until(lambda: handle.describe().state == "ready", what="the released task")
    assert handle.describe().crashes == 0
    assert spawner.stop() == 0


@pytest.mark.long
def test_group_scales_with_its_backlog(new_spawner: NewSpawner, client: Client, gate: Path) -> None:
    """Here from zero to two workers and back; each change is an event with a reason."""
    spawner = new_spawner(
        f"{GROUP}queues = ['slow']\nmin = 0\nmax = 2\nconcurrency = 1\n"
        "autoscale = { scale_up_age = '0.1s', cooldown = '0.1s' }"
    )
    client.tasks.enqueue_many([("gated", {"path": str(gate)})] * 2, queue="slow")
    wait_until(lambda: len(started(gate)) == 2, what="two workers at work")
    gate.touch()
    wait_until(lambda: client.workers.list() == [], what="the end of all workers")

    assert spawner.running
    wait_until(lambda: len(events(client, "group-scaled")) == 4, what="the last event")
    sizes = [detail.partition(":")[0] for _, _, detail in events(client, "group-scaled")]
    assert sizes == ["0 -> 1", "1 -> 2", "2 -> 1", "1 -> 0"]


@pytest.mark.long
def test_supervisor_runs_beside_the_groups(new_spawner: NewSpawner, client: Client) -> None:
    """It is restarted like a worker, and stopped last."""
    spawner = new_spawner("[supervisor]\nlease = '5s'")
    spawner.wait_until_serving()
    wait_until(lambda: events(client, "leader-elected"))

    wait_until(
        lambda: [one["state"] for one in spawner.group("supervisor")["workers"]] == ["serving"],
        what="the supervisor to serve",
    )
    assert spawner.order(do="restart", group="", rolling=True)[0] == "restarted: supervisor"
    wait_until(
        lambda: len({subject for _, subject, _ in events(client, "leader-elected")}) == 2,
        what="the new supervisor to lead",
    )
    assert spawner.stop() == 0
    kinds = [
        kind for kind, *_ in events(client, "leader-elected", "leader-resigned", "process-exited")
    ]
    assert kinds[-1] == "leader-resigned"
    assert "process-exited" not in kinds, "none of it was a crash"


@pytest.mark.long
def test_name_of_a_fleet_is_unique_while_it_runs(
    new_spawner: NewSpawner, tmp_path: Path, redis_url: str, namespace: str
) -> None:
    """Commands are addressed by it. A spawner that was killed on this machine does not count."""
    spawner = new_spawner(IDLE, name="shop")
    second = subprocess.run(spawner.command(), capture_output=True, text=True, check=False)
    assert second.returncode == 5
    assert f"A fleet called 'shop' is already running on {os.uname().nodename}" in second.stderr

    spawner.signal(signal.SIGKILL)
    spawner.wait()
    with SpawnerProcess(tmp_path, redis_url, namespace, IDLE, name="shop") as third:
        wait_until(lambda: third.status()["pid"] == third.pid)


@pytest.mark.long
def test_spawner_survives_an_outage_of_redis(
    new_spawner: NewSpawner, new_server: Callable[..., Server]
) -> None:
    """It registers again when Redis is back."""
    server = new_server()
    spawner = new_spawner(IDLE, url=server.url)
    server.stop()
    spawner.wait_for("Redis does not answer")
    server.restart()
    spawner.wait_for("Redis answers again")

    wait_until(lambda: spawner.status().get("state") == "running")
    assert spawner.stop() == 0


@pytest.mark.long
def test_invalid_fleet_file_starts_nothing(tmp_path: Path, namespace: str) -> None:
    """Half a fleet is worse than none."""
    spawner = SpawnerProcess(tmp_path, "redis://127.0.0.1:1", namespace, IDLE + "concurency = 3")
    done = subprocess.run(spawner.command(), capture_output=True, text=True, check=False)

    assert done.returncode == 2
    assert "[groups.web] concurency is not known; did you mean 'concurrency'?" in done.stderr
    assert sys.executable not in done.stderr


# -- groups that have scaled to zero, without a supervisor -----------------------------------------

SLEEPING = "[groups.web]\ntargets = './later.py'\nqueues = ['default']\nmin = 0\nmax = 1\n"
LATER = """
from coordq import Agent

agent = Agent("later")

@agent.task({})
async def job() -> str:
    return "done"
"""


@pytest.mark.long
def test_a_declared_schedule_wakes_its_group(
    new_spawner: NewSpawner, client: Client, tmp_path: Path
) -> None:
    """No worker has ever run that could store it, and no supervisor fires it."""
    (tmp_path / "later.py").write_text(LATER.format("schedule='1s'"))
    new_spawner(SLEEPING.replace("./", f"{tmp_path}/"))

    wait_until(lambda: client.tasks.list(state="succeeded"), what="a run")


@pytest.mark.long
def test_a_task_by_name_wakes_a_group_that_has_never_run(
    new_spawner: NewSpawner, client: Client, tmp_path: Path
) -> None:
    """The group grows only for its own queue, which no worker could declare yet."""
    (tmp_path / "later.py").write_text(LATER.format("queue='images'"))
    handle = client.tasks.enqueue("job")
    new_spawner(SLEEPING.replace("./", f"{tmp_path}/").replace("default", "images"))

    assert handle.result(timeout=60) == "done"


def test_whatever_comes_due_counts_as_backlog(new_spawner: NewSpawner, client: Client) -> None:
    """Groups grow for ready tasks, and without workers only the spawner makes them ready."""
    agent, shard = Agent("later"), ShardClient(client.engine)

    @agent.task(backoff=Backoff.fixed(3600, jitter="none"))
    async def job(ctx: Context) -> None:
        if ctx.queue == "retried":
            raise ValueError
        if ctx.queue == "sleeping":
            await ctx.sleep(3600)
        if ctx.queue == "waiting":
            await ctx.wait_signal("never", timeout=3600)

    queues = ["retried", "sleeping", "waiting", "delayed", "leased", "limited"]
    for queue in queues[:3]:
        client.tasks.enqueue("job", queue=queue)
    run_burst(client, agent, queues=queues)
    client.tasks.enqueue("job", queue="delayed", delay=3600)
    client.tasks.enqueue("job", queue="leased")
    shard.expire_leases(shard.claim_only(queues="leased"))
    client.limits.set("api", rate=(1, 2), burst=1)
    client.tasks.enqueue_many([("job", {})] * 3, queue="limited", limits=("api",))
    shard.claim(3, queues="limited")
    for member in shard.execute("ZRANGE", shard.key("due"), 0, -1):
        shard.execute("ZADD", shard.key("due"), 1, member)
    shard.execute("SET", shard.key("epoch"), 7)  # a supervisor has led before

    new_spawner(IDLE)

    def with_backlog() -> set[str]:
        return {one.name for one in client.stats().queues if one.oldest_ready_ms is not None}

    wait_until(lambda: with_backlog() == set(queues), what="a ready task in each queue")
