"""Real groups wake from zero, scale in without interrupting a task, and follow a deploy."""

from __future__ import annotations

from itertools import count
from pathlib import Path

import pytest

from coordq import Client
from coordq.errors import CoordqError
from tests.fixtures.commands import Shell
from tests.fixtures.processes import NewSpawner, NewWorker
from tests.fleet.spawner.spawner_process import GROUP, SpawnerProcess, events
from tests.waiting import wait_until
from tests.work.worker.worker_process import started

LISTENER = """
from coordq import Agent

print("not a part of the result")
agent = Agent("billing")

@agent.on()
async def quote(body: str) -> str:
    return {answer!r}
"""
GATED_LISTENER = """
import asyncio, os
from coordq import Agent

agent = Agent("billing")

@agent.on("gates")
async def wait(body: str) -> None:
    while not os.path.exists(body):
        await asyncio.sleep(0.02)
"""
TRACKED = """
from coordq import Agent, Middleware

class Track(Middleware):
    def on_end(self, task): ...

agent = Agent("billing", middleware=[Track()])

@agent.task
def bill(): ...
"""
AT_ZERO = """
[groups.web]
targets = "{file}"
min = 0
max = 1
autoscale = {{ scale_up_age = "0.2s", cooldown = "{cooldown}" }}
"""


@pytest.mark.quick
def test_scaling_in_lets_a_task_outlast_the_drain_timeout(
    new_spawner: NewSpawner, client: Client, shell: Shell, tmp_path: Path
) -> None:
    """When the worker is needed again meanwhile, it claims again, and no other one is started."""
    gate = tmp_path / "gate"
    spawner = new_spawner(f"{GROUP}concurrency = 2\nlimits = {{ drain_timeout = 0 }}")
    long = client.tasks.enqueue("gated", {"path": str(gate)})
    wait_until(lambda: [worker for worker in client.workers.list() if worker.info["running"]])

    assert spawner.order(do="scale", sizes={"web": 0})[0] == "web has 0 (1 more finishing)"
    wait_until(lambda: client.workers.list()[0].info["state"] == "draining")
    wait_until(lambda: "(1 finishing)" in shell("fleet", "status").stdout)
    assert spawner.order(do="scale", sizes={"web": 1})[0] == "web has 1"
    client.tasks.enqueue("about").result(60)
    spawner.order(do="scale", sizes={"web": 0})
    gate.touch()

    assert long.result(60) == 1
    wait_until(lambda: not client.workers.list(), what="the end of the worker")
    assert (len(started(gate)), len(spawner.workers())) == (1, 1)
    assert not events(client, "process-exited")


@pytest.mark.long
def test_a_shutdown_gives_a_surplus_worker_its_deadline(
    new_spawner: NewSpawner, client: Client, tmp_path: Path
) -> None:
    """Otherwise one endless task would keep the fleet from ending."""
    spawner = new_spawner(f"{GROUP}limits = {{ drain_timeout = 0 }}")
    endless = client.tasks.enqueue("gated", {"path": str(tmp_path / "never")})
    wait_until(lambda: [worker for worker in client.workers.list() if worker.info["running"]])
    spawner.order(do="scale", sizes={"web": 0})

    assert spawner.stop() == 0
    assert endless.describe().state == "ready"


@pytest.mark.long
def test_scaling_in_keeps_the_worker_that_handles_a_message(
    new_spawner: NewSpawner, client: Client, tmp_path: Path
) -> None:
    """Of two idle workers the second would stop, so the message has to reach that one."""
    (tmp_path / "billing.py").write_text(GATED_LISTENER)
    spawner = new_spawner(GROUP.replace("tester.py", "billing.py") + "workers = 2")
    spawner.wait_until_serving(times=2)
    first, second = spawner.workers()

    def counted(counter: str) -> dict[int, int]:
        return {worker.info["pid"]: worker.info[counter] for worker in client.workers.list()}

    for number in count():
        gate = tmp_path / f"gate{number}"
        client.bus.publish("gates", str(gate))
        wait_until(lambda: any(counted("messages_running").values()))
        if counted("messages_running")[second]:
            break
        gate.touch()
        wait_until(lambda: not any(counted("messages_running").values()))

    assert spawner.order(do="scale", sizes={"web": 1})[0] == "web has 1"
    wait_until(lambda: first not in counted("messages_running"))
    gate.touch()
    wait_until(lambda: counted("messages_ended") == {second: 1})


@pytest.mark.long
def test_listeners_that_wake_no_group_are_named(new_spawner: NewSpawner, tmp_path: Path) -> None:
    """They would not run until something else starts a worker."""
    file = tmp_path / "billing.py"
    file.write_text(
        LISTENER.format(answer="450")
        + '@agent.on("prices.changed", fanout=True)\ndef clear_cache(): ...\n'
        + '@agent.on("task.failed")\ndef alert(body): ...\n'
    )
    spawner = new_spawner(AT_ZERO.format(file=file, cooldown="0s"))

    spawner.wait_for("must always run: billing.clear_cache, billing.alert\n")


def test_a_question_wakes_a_group_that_has_never_run(
    new_spawner: NewSpawner, client: Client, tmp_path: Path
) -> None:
    """A task for which it has no handler does not."""
    (tmp_path / "billing.py").write_text(LISTENER.format(answer="450"))
    client.tasks.enqueue("unknown")
    spawner = new_spawner(AT_ZERO.format(file=tmp_path / "billing.py", cooldown="1h"))
    wait_until(lambda: spawner.group()["agents_on_demand"] == ["billing"])

    assert client.bus.ask("billing", "tea", timeout=60) == "450"
    assert events(client, "group-scaled")[0][2] == "0 -> 1: load 1, of which 1 waiting"


@pytest.mark.long
def test_tasks_that_wait_for_a_group_at_zero_are_no_error(
    new_spawner: NewSpawner, client: Client, shell: Shell, tmp_path: Path
) -> None:
    """Tasks of another queue are an error. The group stays at zero, as it lacks their handler."""
    (tmp_path / "billing.py").write_text(LISTENER.format(answer="450"))
    spawner = new_spawner(AT_ZERO.format(file=tmp_path / "billing.py", cooldown="1h"))
    wait_until(lambda: spawner.group()["agents_on_demand"])

    client.tasks.enqueue("unknown")
    assert "bad  queues" not in shell("doctor").stdout
    client.tasks.enqueue("unknown", queue="other")
    assert "bad  queues\tno worker runs tasks of other" in shell("doctor").stdout


@pytest.mark.long
def test_a_group_at_zero_passes_the_check_unless_it_cannot_wake(
    new_spawner: NewSpawner, client: Client, shell: Shell, tmp_path: Path
) -> None:
    """A restart is the only chance to notice that its new code is broken."""
    file = tmp_path / "billing.py"
    file.write_text(LISTENER.format(answer="450"))
    spawner = new_spawner(AT_ZERO.format(file=file, cooldown="0s"))
    wait_until(lambda: spawner.group()["agents_on_demand"])
    client.bus.ask("billing", "tea", timeout=60)
    wait_until(lambda: spawner.group()["state"] == "idle")

    def check() -> int:
        return shell("fleet", "check", "--max-latency", "1m", "--timeout", "1m").exit_code

    assert check() == 0
    _, progress = spawner.order(do="restart", rolling=True)
    assert any("its code loads" in line for line in progress)
    file.write_text("import missing")
    with pytest.raises(CoordqError, match="No module named 'missing'"):
        spawner.order(do="restart", rolling=True)
    wait_until(lambda: not spawner.group()["agents_on_demand"])
    assert check() == 1


@pytest.mark.long
def test_a_rolling_restart_follows_the_link_to_the_release(
    client: Client, redis_url: str, tmp_path: Path
) -> None:
    """Otherwise it would report success, and run the old code."""
    for release in ("old", "new"):
        (tmp_path / release).mkdir()
        (tmp_path / release / "billing.py").write_text(LISTENER.format(answer=release))
    current = tmp_path / "current"
    current.symlink_to("old")
    text = '[groups.web]\ntargets = "billing.py"'
    with SpawnerProcess(current, redis_url, client.namespace, text) as spawner:
        spawner.wait_until_serving()
        current.unlink()
        current.symlink_to("new")

        spawner.order(do="restart", rolling=True)

        assert client.bus.ask("billing", "tea", timeout=60) == "new"
        current.unlink()
        current.symlink_to("old")  # which has the log


@pytest.mark.long
def test_calls_of_on_end_wake_a_group_but_do_not_keep_it_beside_other_workers(
    new_spawner: NewSpawner, new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """The group has never run, and has no tasks of its own."""
    file = tmp_path / "billing.py"
    file.write_text(TRACKED)
    spawner = new_spawner(AT_ZERO.format(file=file, cooldown="5s") + 'queues = ["gpu"]')
    wait_until(lambda: spawner.group()["agents_on_demand"])
    client.tasks.enqueue("bill").cancel()
    wait_until(lambda: client.queues.get("coordq.hooks").succeeded)
    new_worker(targets=(str(file),))

    def is_idle_despite_calls() -> bool:
        client.tasks.enqueue("bill", delay="1h").cancel()
        return bool(spawner.group()["state"] == "idle")

    wait_until(is_idle_despite_calls)
