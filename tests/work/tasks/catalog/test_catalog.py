"""Workers publish their tasks, and clients read them."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import coordq
from coordq import Agent, Client, Flow
from coordq.engine import keys
from coordq.errors import InvalidArguments, NotFound, Refused
from coordq.testing import InProcessWorker, run_burst
from coordq.work.tasks.catalog import calls
from coordq.work.tasks.catalog.declared_options import Declaration, choose, get_declarations
from coordq.work.tasks.catalog.model import options_to_show, read_schemas, unknown_task
from tests.servers import Server
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


def mailer(name: str = "mailer", role: str | None = None, **options: Any) -> Agent:
    """An agent whose task `send` declares these options."""
    agent = Agent(name, role=role) if role else Agent(name)

    def send(to: str = "ada", copies: list[int] | None = None) -> str:
        """Sends a mail."""
        return to * len(copies or [1])

    agent.task(**options)(send)
    return agent


def queue_of(url: str, **options: Any) -> str:
    """The queue that a new client chooses for `send`."""
    with coordq.connect(url) as client:
        return client.tasks.enqueue("send", delay=600, **options).describe().queue


@pytest.mark.quick
def test_a_definition_outlives_its_worker(client: Client) -> None:
    """A group that has scaled to zero still gets its tasks."""
    run_burst(client, mailer(queue="mail", budget=5))

    (send,) = client.catalog.list()

    assert send.signature == "send(to: str = 'ada', copies: list[int] | None = None) -> str"
    assert (send.description, send.agent, send.is_live) == ("Sends a mail.", "mailer", False)
    assert send.options == {"queue": "mail", "budget": 5}
    assert send.arguments_schema["properties"]["to"] == {"type": "string", "default": "ada"}
    assert send.result_schema == {"type": "string"}
    assert client.tasks.enqueue("send").describe().queue == "mail"
    with pytest.raises(NotFound, match="did you mean 'send'"):
        client.catalog.get("sned")


def test_a_misspelt_name_is_logged_once(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    """Its tasks would wait for ever without a word. Any other new name is no cause for alarm."""
    run_burst(client, mailer())

    for name in ("send", "sennd", "sennd", "resize"):
        client.tasks.enqueue(name)

    assert caplog.text.count("No worker has declared") == 1
    assert "'sennd'; did you mean 'send'?" in caplog.text


def test_options_of_the_call_win(client: Client) -> None:
    """Also those that have their default values, or that contradict a declared one."""
    declared: dict[str, Any] = {
        "queue": "mail",
        "delay": 60,
        "unique": "k",
        "unique_for": 9,
        "headers": {"a": "1"},
    }
    run_burst(client, mailer(**declared))

    task = client.tasks.enqueue(
        "send", queue="default", at=10**9, unique=None, headers={"b": "2"}
    ).describe()

    assert (task.queue, task.state, task.spec.headers) == ("default", "ready", {"a": "1", "b": "2"})


def test_a_function_keeps_its_own_options(client: Client) -> None:
    """Also beside a name in one bulk."""
    run_burst(client, mailer(queue="mail"))

    @Agent("other").task
    def send() -> None: ...

    handles = client.tasks.enqueue_many([("send", {}), send.item(), ("send", {})])

    assert [handle.describe().queue for handle in handles] == ["mail", "default", "mail"]


def test_the_newest_running_version_counts(client: Client, url: str) -> None:
    """Another old worker does not undo a deploy, but stopping the new ones does."""
    with InProcessWorker(client, mailer(queue="old")):
        with InProcessWorker(client, mailer(queue="new")):
            assert queue_of(url) == "new"
            with InProcessWorker(client, mailer(queue="old")):
                assert queue_of(url) == "new"
            assert client.catalog.get("send").options == {"queue": "new"}
        assert queue_of(url) == "old"
        wait_until(lambda: client.tasks.enqueue("send", delay=600).describe().queue == "old")


def test_any_running_version_may_accept_the_arguments(client: Client, url: str) -> None:
    """A version without workers no longer does."""
    renamed = Agent("mailer")

    @renamed.task
    def send(address: str) -> None: ...

    with InProcessWorker(client, mailer()):
        with InProcessWorker(client, renamed):
            client.catalog.check_arguments("send", {"to": "ada"})
            client.catalog.check_arguments("send", {"address": "ada"})
        with coordq.connect(url) as other, pytest.raises(InvalidArguments, match="'address'"):
            other.catalog.check_arguments("send", {"address": "ada"})


def test_the_call_chooses_among_agents(client: Client, url: str) -> None:
    """Otherwise a task for one role would wait in the queue of another."""
    run_burst(client, mailer("first", role="slow", queue="post", priority="low"))
    run_burst(client, mailer("second", role="fast", queue="wire"))

    assert queue_of(url) == "wire"
    assert queue_of(url, role="slow") == "post"
    assert client.tasks.enqueue("send", queue="post").describe().priority == "low"


def test_deleted_tasks_leave_the_catalog(client: Client) -> None:
    """Those of a module that the new worker does not load stay until they are deleted."""
    old = mailer()

    @old.task
    def fax() -> None: ...

    def report() -> None: ...

    report.__module__ = "reports"
    old.task(report)
    run_burst(client, old)

    with InProcessWorker(client, mailer()):
        assert client.catalog.names() == ["report", "send"]
        client.catalog.delete("report")
        with pytest.raises(Refused, match="still runs"):
            client.catalog.delete("send")
    client.catalog.delete("send")

    # The names of the last application stay until a worker with other code starts.
    root = keys.root(client.namespace, 0)
    (digest,) = client.engine.execute(0, "HKEYS", keys.catalog_manifests(root))
    left = {key.decode() for key in client.engine.execute(0, "KEYS", f"{root}catalog*")}
    kinds = ("applications", "manifests", "sequence", f"workers:{digest.decode()}")
    assert left == {f"{root}catalog-{kind}" for kind in kinds}


def test_a_task_that_has_moved_to_another_module_leaves_the_catalog(client: Client) -> None:
    """Its definition from the old module must not return when it is deleted."""
    for module in ("reports", __name__):

        def report() -> None: ...

        report.__module__ = module
        version = mailer()
        version.task(report)
        run_burst(client, version)

    run_burst(client, mailer())

    assert client.catalog.names() == ["send"]


@pytest.mark.quick
def test_a_map_over_a_result_runs_in_the_declared_queue(client: Client) -> None:
    """No worker serves the default queue, not even for the node that creates the tasks."""
    agent = mailer(queue="mail")

    @agent.task(queue="mail")
    def people() -> list[str]:
        return ["bo", "cy"]

    flow = Flow("all")
    flow.map("send", flow.task("people"), into="to")

    with InProcessWorker(client, agent, queues=["mail"]):
        assert "cy" in str(client.flows.run(flow).result(timeout=30))


def test_a_damaged_entry_counts_as_missing(client: Client) -> None:
    """It must not keep anybody from enqueueing."""
    (call,) = calls.add_tasks("ab", [calls.CatalogEntry("send", "[", "[")])
    client.engine.run(call)

    assert client.catalog.list() == []
    assert client.tasks.enqueue("send").describe().queue == "default"


def test_racing_publishers_lose_no_version(client: Client) -> None:
    """Each version is added twice, and every other one is removed again."""
    declaration = '{"agent":"a","role":"","capabilities":[],"module":"m","options":{}}'
    entry = calls.CatalogEntry("send", declaration, "")

    def publish(number: int) -> None:
        version = f"{number % 20:04x}"
        client.engine.run(calls.register_worker(version, "a", f"worker-{number}"))
        client.engine.run(next(calls.add_tasks(version, [entry])))
        if number % 2:
            client.engine.run(next(calls.remove_tasks(version, ["send"])))

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(publish, range(40)))

    versions = sorted(one.version for one in client.engine.run(get_declarations("send")))
    assert versions == [f"{number:04x}" for number in range(0, 20, 2)]


async def test_concurrent_enqueues_share_one_lookup(new_server: Any) -> None:
    """The others go on if the one that asks is cancelled, and keep their order."""
    server: Server = new_server()
    async with coordq.connect_async(server.url) as client:
        first, *others = [asyncio.create_task(client.tasks.enqueue("send")) for _ in range(200)]
        await asyncio.sleep(0)
        first.cancel()
        ids = [handle.id for handle in await asyncio.gather(*others)]

    assert ids == sorted(ids)
    statistics = server.ask("INFO", "commandstats").decode()
    assert int(statistics.partition("cmdstat_evalsha:calls=")[2].partition(",")[0]) < 20


PRINT_VERSION = """
import enum, pydantic, coordq
from coordq.work.worker.child.startup.catalog_publisher import AgentVersion

class Node(pydantic.BaseModel):
    children: list["Node"]
    tags: set[str] = {"a", "b", "c", "d", "e"}
    color: enum.Enum("Color", "red green")

agent = coordq.Agent("trees", capabilities={"a", "b", "c"})

@agent.task(capabilities={"a", "b", "c"})
def walk(tree: Node, seen=object()) -> Node: ...

print(AgentVersion(agent).digest)
"""


@pytest.mark.long
def test_processes_with_the_same_code_have_one_version() -> None:
    """Neither addresses nor the order of sets are part of it."""
    digests = {subprocess.check_output([sys.executable, "-c", PRINT_VERSION]) for _ in range(2)}

    assert len(digests) == 1


def test_a_task_cannot_be_deleted_while_a_worker_has_it(client: Client) -> None:
    """Until then it is listed for its own agent only, with the headers that it declares."""
    with InProcessWorker(client, mailer(headers={"team": "mail"}, backoff=None)):
        with pytest.raises(Refused, match="still runs"):
            client.catalog.delete("send")

        (definition,) = client.catalog.list(agent="mailer")
        assert options_to_show(definition)["headers"] == {"team": "mail"}
        assert client.catalog.list(agent="other") == []


@pytest.mark.parametrize(
    ("options", "agent"),
    [({"capabilities": ["fax"]}, "fax"), ({"capabilities": ["smtp"]}, "mail"), ({}, "mail")],
    ids=str,
)
def test_the_capabilities_of_a_call_choose_among_agents(
    options: dict[str, Any], agent: str
) -> None:
    """Otherwise the first declaration counts."""
    declarations = [
        Declaration("v", name, "", (capability,), {}, is_live=True, started_ms=0)
        for name, capability in (("mail", "smtp"), ("fax", "fax"))
    ]

    assert choose(declarations, options).agent == agent


def test_a_part_of_a_definition_with_another_type_counts_as_missing() -> None:
    """The other parts are kept."""
    stored = read_schemas(None) | {"description": "Sends.", "arguments_schema": 7}

    schemas = read_schemas(json.dumps(stored).encode())

    assert (schemas["description"], schemas["arguments_schema"]) == ("Sends.", {"type": "object"})


def test_a_task_of_another_agent_is_not_suggested_for_itself() -> None:
    """The name is right, and the agent is not."""
    assert str(unknown_task("send", ["send"])).count("send") == 1
