"""Tests of the commands that a running spawner accepts."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from coordq import Client
from coordq.engine import keys
from coordq.errors import Conflict, CoordqError, InvalidOption
from coordq.fleet.supervisor.spawner_registry import send_spawner_command
from coordq.work.worker.remote_commands import reply_inbox_name
from tests.fixtures.processes import NewSpawner
from tests.fleet.spawner.spawner_process import GROUP, SpawnerProcess, events
from tests.raising import raises_code
from tests.waiting import wait_until
from tests.work.worker.worker_process import started


@contextmanager
def busy(client: Client, lines: Path) -> Iterator[list[str]]:
    """Enqueue tasks of 20 ms while the block runs; the list contains their ids."""
    ids: list[str] = []
    done = threading.Event()

    def produce() -> None:
        while not done.wait(0.01):
            args = {"path": str(lines), "number": len(ids)}
            ids.append(client.tasks.enqueue("quick", args).id)

    producer = threading.Thread(target=produce)
    producer.start()
    try:
        yield ids
    finally:
        done.set()
        producer.join()


@pytest.mark.long
def test_rolling_restart_runs_every_task_once(
    new_spawner: NewSpawner, client: Client, tmp_path: Path
) -> None:
    """Tasks are enqueued and run all the time; each succeeds at its first attempt."""
    lines = tmp_path / "lines"
    spawner = new_spawner(GROUP + "workers = 2")
    spawner.wait_until_serving(times=2)
    before = {worker.name for worker in client.workers.list()}
    with busy(client, lines) as ids:
        wait_until(lines.exists, what="the first task")
        text, progress = spawner.order(do="restart", group="web", rolling=True)

    tasks = [
        client.tasks.get(task_id) for task_id in ids if client.tasks.result(task_id, timeout=60)
    ]
    assert text == "restarted: web"
    assert len(progress) == 2, "one line for each worker that was replaced"
    assert before.isdisjoint({worker.name for worker in client.workers.list()})
    assert {(task.attempt, task.crashes) for task in tasks} <= {(1, 0)}
    ran = sorted(int(line) for line in lines.read_text().splitlines())
    assert ran == list(range(len(ids)))
    assert spawner.group()["restarts"] == 0, "none of it counts as a crash"


def test_a_restart_says_that_it_ignores_an_edited_file(new_spawner: NewSpawner) -> None:
    """An operator would think that the new settings apply. A new comment is no edit."""
    spawner = new_spawner(GROUP + "workers = 0")
    text = spawner.file.read_text()

    spawner.file.write_text(text + "\n# a comment")
    assert spawner.order(do="restart")[1] == []
    spawner.file.write_text(text + "\nconcurrency = 2")
    (warning,) = spawner.order(do="restart")[1]
    assert "the fleet file has changed" in warning


@pytest.mark.long
def test_rolling_restart_stops_if_the_new_worker_does_not_serve(
    new_spawner: NewSpawner, client: Client
) -> None:
    """Broken code affects no running worker."""
    spawner = new_spawner(GROUP)
    spawner.wait_until_serving()
    spawner.agents.write_text("raise RuntimeError('half an edit')")

    said = r"web\.1 ended before it served; the old process .*half an edit.*`coordq fleet up`"
    with pytest.raises(CoordqError, match=said):
        spawner.order(do="restart", group="web", rolling=True)

    assert client.tasks.enqueue("echo", {"text": "still here"}).result(timeout=60) == "still here"
    assert len(spawner.workers()) == 2


@pytest.mark.long
def test_group_is_scaled_drained_and_scaled_again(
    new_spawner: NewSpawner, client: Client, tmp_path: Path
) -> None:
    """Running tasks are finished first, and each command returns when it is done."""
    gate = tmp_path / "gate"
    spawner = new_spawner(GROUP)
    assert spawner.order(do="scale", sizes={"web": 2})[0] == "web has 2"
    assert len(client.workers.list()) == 2

    handles = client.tasks.enqueue_many([("gated", {"path": str(gate)})] * 2)
    wait_until(lambda: len(started(gate)) == 2, what="the starts")
    draining = threading.Thread(target=lambda: spawner.order(do="drain", group="web"))
    draining.start()
    spawner.wait_for("draining: TERM", times=2)
    gate.touch()
    draining.join(60)

    assert [handle.result(timeout=60) for handle in handles] == [1, 1]
    assert client.workers.list() == []
    assert spawner.group()["state"] == "drained"
    assert spawner.order(do="restart", group="")[0] == "restarted: none has a worker"
    assert spawner.order(do="scale", sizes={"web": 1})[0] == "web has 1"
    details = [detail for _, _, detail in events(client, "group-scaled")]
    assert details == ["1 -> 2: by command", "0 -> 1: by command"]


@pytest.fixture
def idle_spawner(new_spawner: NewSpawner) -> SpawnerProcess:
    """A fleet with two groups and no worker, for tests of commands alone."""
    group = "targets = './tester.py'\n"
    return new_spawner(
        f"[groups.web]\n{group}workers = 0\n"
        f"[groups.auto]\n{group}queues = ['slow']\nmin = 0\nmax = 3\n",
        name="shop",
    )


def test_invalid_commands_are_refused(idle_spawner: SpawnerProcess) -> None:
    """Nothing is changed."""
    with raises_code("fleet-not-found", match="no group 'mail'; it has: web, auto"):
        idle_spawner.order(do="drain", group="mail")
    with raises_code("fleet-not-found", match="no group 'mail'"):
        idle_spawner.order(do="scale", sizes={"web": 1, "mail": 1})
    with pytest.raises(InvalidOption, match="between 0 and 3; 4 is outside"):
        idle_spawner.order(do="scale", sizes={"auto": 4})
    with pytest.raises(InvalidOption, match="from 0 to 256"):
        idle_spawner.order(do="scale", sizes={"web": 257})
    with pytest.raises(InvalidOption, match="such as mail=4"):
        idle_spawner.order(do="scale", sizes={})
    with pytest.raises(InvalidOption, match="use scale, restart, drain or down"):
        idle_spawner.order(do="dance")

    assert [group["wanted"] for group in idle_spawner.status()["groups"]] == [0, 0]
    assert idle_spawner.workers() == []


def test_command_that_arrives_twice_is_executed_once(
    idle_spawner: SpawnerProcess, client: Client
) -> None:
    """A client repeats it if the reply was lost."""
    message = {"do": "drain", "group": "web", "id": "same"}
    for _ in range(2):
        assert client.engine.run(send_spawner_command("shop", message))
    idle_spawner.order(do="drain", group="web")  # is handled after both
    key = keys.inbox(keys.root(client.namespace, 0), reply_inbox_name("same"))
    wait_until(lambda: client.engine.execute(0, "LLEN", key) >= 2, what="both replies to the first")
    answers = client.engine.execute(0, "LRANGE", key, 0, -1)

    assert [b'"say":"done"' in answer for answer in answers] == [False, True]


def test_invalid_messages_in_the_inbox_are_ignored(
    idle_spawner: SpawnerProcess, client: Client
) -> None:
    """One bad record harms itself only."""
    key = keys.inbox(keys.root(client.namespace, 0), "fleet.shop")
    words = ("no json", "[]", '{"do": "scale", "sizes": 3}', '{"do": ["down"]}', "{}")
    client.engine.execute(0, "RPUSH", key, *words)

    assert idle_spawner.order(do="drain", group="web")[0] == "drained: web"
    assert idle_spawner.running


def test_spawner_ends_with_the_command_down(idle_spawner: SpawnerProcess) -> None:
    """The reply arrives when all workers have ended."""
    assert idle_spawner.order(do="down")[0] == "down"
    assert idle_spawner.wait() == 0
    with raises_code("fleet-not-found", match="No fleet runs"):
        idle_spawner.order(do="down")


@pytest.mark.long
def test_drained_group_does_not_scale_by_itself(new_spawner: NewSpawner, client: Client) -> None:
    """Its neighbour does."""
    rule = "queues = ['slow']\nmin = 0\nmax = 1\nautoscale = { scale_up_age = '0.1s' }\n"
    spawner = new_spawner(f"{GROUP}{rule}{GROUP.replace('web', 'neighbour')}{rule}")
    spawner.order(do="drain", group="web")
    assert client.tasks.enqueue("echo", {"text": "x"}, queue="slow").result(timeout=60) == "x"

    assert {group for _, group, _ in events(client, "group-scaled")} == {"neighbour"}
    assert spawner.group()["state"] == "drained"


@pytest.mark.long
def test_group_executes_one_command_at_a_time(
    new_spawner: NewSpawner, client: Client, tmp_path: Path
) -> None:
    """A second one is refused, unless it is `drain` or `down`, which end the first."""
    gate = tmp_path / "gate"
    spawner = new_spawner(GROUP)
    spawner.wait_until_serving()
    client.tasks.enqueue("gated", {"path": str(gate)})
    wait_until(lambda: started(gate), what="the start")
    refused: list[CoordqError] = []

    def restart() -> None:
        try:
            spawner.order(do="restart", group="web", rolling=True)
        except CoordqError as error:
            refused.append(error)

    first = threading.Thread(target=restart)
    first.start()
    wait_until(lambda: spawner.group()["state"] == "restarting")
    with pytest.raises(Conflict, match="web is restarting already"):
        spawner.order(do="scale", sizes={"web": 2})
    gate.touch()
    spawner.order(do="drain", group="web")
    first.join(60)

    assert not first.is_alive()
    assert [error.code for error in refused] in (["conflict"], [])
    assert client.workers.list() == []
