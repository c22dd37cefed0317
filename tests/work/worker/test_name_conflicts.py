"""A task or schedule name means one function among all live workers."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from coordq import Agent, Client, connect, connect_async
from coordq.engine import keys
from coordq.errors import InvalidInput
from coordq.testing import InProcessWorker
from coordq.work.worker.child.startup.name_conflicts import Manifest, register_names
from tests.fixtures.processes import NewWorker
from tests.work.worker.worker_process import WorkerProcess

pytestmark = pytest.mark.integration

Start = Callable[..., InProcessWorker]

SOURCE = """
import coordq
agent = coordq.Agent("{name}")

@agent.task
def send_mail() -> str:
    return "{name}"
"""


def agent_with(
    name: str, task: str = "send_mail", *, module: str = "", schedule: Any = None, **profile: Any
) -> Agent:
    """Returns an agent with one task, which is defined in `module` and returns the agent's name."""

    def function() -> str:
        return name

    function.__module__ = module or f"{name}.tasks"
    agent = Agent(name, **profile)
    agent.task(name=task, schedule=schedule)(function)
    return agent


@pytest.fixture
def start(client: Client) -> Iterator[Start]:
    with ExitStack() as stack:
        yield lambda *agents: stack.enter_context(InProcessWorker(client, *agents))


@pytest.mark.quick
def test_a_second_agent_with_the_same_task_name_does_not_start(
    client: Client, start: Start
) -> None:
    """The rejected worker leaves no trace, so the first service can still add workers."""
    start(agent_with("shop"))

    with pytest.raises(InvalidInput) as caught:
        start(agent_with("blog"))

    for words in ("shop.tasks.function", "blog.tasks.function", "name=", "rolling deploy"):
        assert words in caught.value.message
    assert [task.agent for task in client.catalog.list()] == ["shop"]
    start(agent_with("shop", module="shop.moved"))
    assert client.tasks.run("send_mail") == "shop"


def test_equal_module_names_do_not_make_two_agents_one(start: Start) -> None:
    """Most services have a tasks.py."""
    start(agent_with("shop", module="tasks"))
    with pytest.raises(InvalidInput, match="two functions"):
        start(agent_with("blog", module="tasks"))


def test_a_name_is_free_once_its_workers_have_stopped(client: Client, start: Start) -> None:
    """An agent can be renamed by stopping the old workers first, and then the old name is late."""
    with InProcessWorker(client, agent_with("shop")):
        pass
    start(agent_with("store"))

    with pytest.raises(InvalidInput, match="two functions"):
        start(agent_with("shop"))


@pytest.mark.quick
async def test_exactly_one_of_two_conflicting_workers_starts(url: str) -> None:
    """Twenty register at the same moment, two for each name. No pair may both run or give up."""
    async with connect_async(url) as client:
        engine = client.engine

        async def try_to_register(number: int) -> bool:
            worker = f"worker{number}"
            await engine.execute(0, "SET", f"{keys.root(client.namespace, 0)}worker:{worker}", "{}")
            manifest = Manifest.of([agent_with(f"agent{number}", f"task{number // 2}")])
            try:
                await register_names(engine, worker, manifest)
            except InvalidInput:
                return False
            return True

        started = await asyncio.gather(*map(try_to_register, range(20)))

    assert [started[first] + started[first + 1] for first in range(0, 20, 2)] == [1] * 10


def test_agents_share_a_name_if_each_has_a_role_or_capabilities(start: Start) -> None:
    """The caller then chooses between them."""
    start(agent_with("writer", role="writer"))
    start(agent_with("painter", capabilities={"gpu"}))

    with pytest.raises(InvalidInput, match="two functions"):
        start(agent_with("plain"))


def test_agents_share_a_name_if_one_worker_declares_both(start: Start) -> None:
    """That worker has checked that the sharing is intended."""
    start(agent_with("rita"), agent_with("ravi"))
    start(agent_with("rita"))
    start(agent_with("ravi"))

    with pytest.raises(InvalidInput, match="two functions"):
        start(agent_with("rex"))


def test_an_agent_is_renamed_by_keeping_the_old_one_for_a_release(
    client: Client, start: Start
) -> None:
    """Old workers may restart during the deploy, and the next release drops the old agent."""
    periodic: dict[str, Any] = {"module": "tasks", "schedule": 3600}
    with InProcessWorker(client, agent_with("shop", **periodic)):
        start(agent_with("store", **periodic), Agent("shop"))
    with InProcessWorker(client, agent_with("shop", **periodic)):
        pass
    start(agent_with("store", **periodic))


def test_another_module_of_an_agent_does_not_excuse_a_conflict(start: Start) -> None:
    """The first worker has the agent `blog`, but has never seen its `send_mail`."""
    start(agent_with("shop"), agent_with("blog", "publish", module="blog.posts"))
    with pytest.raises(InvalidInput, match="two functions"):
        start(agent_with("blog"))


@pytest.mark.parametrize("tasks", [("clean_up", "clean_up"), ("purge", "vacuum")])
def test_two_agents_cannot_share_a_schedule_name(start: Start, tasks: tuple[str, str]) -> None:
    """One schedule would replace the other, even if the agents have roles."""
    nightly = {"name": "nightly", "cron": "0 3 * * *"}
    start(agent_with("shop", tasks[0], schedule=nightly, role="seller"))

    with pytest.raises(InvalidInput, match="schedule name 'nightly'"):
        start(agent_with("blog", tasks[1], schedule=nightly, role="writer"))


@pytest.mark.long
@pytest.mark.parametrize("options", [{"processes": 2}, {"preload": True}], ids=["two", "preload"])
def test_the_later_process_exits_and_names_both_files(
    new_worker: NewWorker, tmp_path: Path, options: dict[str, Any]
) -> None:
    """A service manager sees the exit code."""
    for name in ("shop", "blog"):
        (tmp_path / f"{name}.py").write_text(SOURCE.format(name=name))
    shop = new_worker(targets=(str(tmp_path / "shop.py"),))
    assert shop.settings.url
    assert shop.settings.namespace

    blog = WorkerProcess(
        tmp_path,
        shop.settings.url,
        shop.settings.namespace,
        targets=(str(tmp_path / "blog.py"),),
        **options,
    )

    assert blog.start(ready=False).wait() == 1
    assert "shop.py:5" in blog.log()
    assert "blog.py:5" in blog.log()
    assert "serves" not in blog.log()


@pytest.mark.long
def test_a_reload_may_rename_the_agent(new_worker: NewWorker, tmp_path: Path) -> None:
    """A worker does not conflict with its own previous code."""
    file = tmp_path / "tasks.py"
    file.write_text(SOURCE.format(name="shop"))
    worker = new_worker(targets=(str(file),), reload=True)

    file.write_text(SOURCE.format(name="store"))

    worker.wait_for("serves: store")


@pytest.mark.long
def test_a_worker_stops_serving_if_its_name_was_taken_during_an_outage(
    new_worker: NewWorker, tmp_path: Path, redis_url: str, namespace: str
) -> None:
    """Its registration had expired, so the other worker saw no conflict."""
    (tmp_path / "shop.py").write_text(SOURCE.format(name="shop"))
    shop = new_worker(targets=(str(tmp_path / "shop.py"),))
    shop.signal_all(signal.SIGSTOP)
    with connect(redis_url, namespace=namespace) as client:
        pattern = f"{keys.root(namespace, 0)}worker:*"
        client.engine.execute(0, "DEL", *client.engine.execute(0, "KEYS", pattern))
        with InProcessWorker(client, agent_with("blog")):
            shop.signal_all(signal.SIGCONT)

            shop.wait_for("error: child 0: The task name 'send_mail' is used for two functions")

            assert {client.tasks.run("send_mail") for _ in range(20)} == {"blog"}
