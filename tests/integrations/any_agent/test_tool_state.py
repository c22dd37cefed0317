"""A replay restores what a tool has changed in its object, closure or module, or it is held."""

from __future__ import annotations

import asyncio
import subprocess
import threading
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import cache, partial
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest

import coordq
from coordq import Client
from coordq.errors import TaskFailed
from coordq.integrations.agent_core import tool_variables
from coordq.integrations.any_agent import durable_tool
from coordq.testing import run_burst
from tests.integrations.any_agent.support import Tasks, effects, replay

pytestmark = pytest.mark.integration

project: Any = None
_project: Any = None
notes: list[str] = []
lookups = 0
order_id = 0
request_id = 0
cached_page = ""
connection: object = None


@dataclass
class Source:
    topic: str
    _raw: str = ""


@dataclass
class Researcher:
    sources: list[str] = field(default_factory=list)
    folder: str = "."
    kept: Any = None
    token: str = ""
    _private: str = ""

    @durable_tool
    def search(self, topic: str) -> str:
        effects.append(topic)
        self.sources.append(topic)
        self.folder = self._private = f"about {topic}"
        if topic == "nothing":
            raise LookupError(topic)
        return "found"

    @durable_tool
    def change(self, change: Callable[[Researcher], None]) -> None:
        change(self)


def test_a_replay_restores_the_tools_object(tasks: Tasks) -> None:
    def run() -> Any:
        researcher = Researcher()
        found = researcher.search("a")
        with pytest.raises(LookupError):
            researcher.search("nothing")
        replay()
        return found, researcher.sources, researcher.folder, researcher._private

    assert tasks.start(run).result(60) == ["found", ["a", "nothing"], "about nothing", ""]
    assert effects == ["a", "nothing"]


def test_a_replay_restores_what_parallel_tools_share_in_closures(tasks: Tasks) -> None:
    async def run() -> Any:
        found: list[int] = []
        total = 0

        def add(n: int) -> None:
            nonlocal total
            total += n

        @durable_tool
        async def search(n: int) -> None:
            found.append(n)
            await asyncio.sleep(0)
            add(n)

        @durable_tool
        async def fetch(n: int) -> None:
            found.append(n)

        await asyncio.gather(search(1), fetch(2), search(3))
        await replay()
        return sorted(found), total

    assert tasks.start(run).result(60) == [[1, 2, 3], 4]


@pytest.mark.parametrize(
    ("attribute", "value"),
    [
        ("kept", threading.Lock()),
        ("token", "hunter22"),
        ("kept", {"headers": {"Authorization": "hunter22"}}),
        ("kept", "postgres://me:hunter22@db"),
        ("kept", Source("a", "hunter22")),
        ("openai_key", "sk-hunter22hunter22"),
        ("pwd", "hunter22"),
        ("auth", ("me", "hunter22")),
        ("kept", "Bearer hunter22"),
        ("kept", {"X-Auth": "hunter22"}),
        ("kept", "host=db password=hunter22"),
        ("kept", "https://example.com/?access_token=hunter22"),
        pytest.param("kept", "x" * 2_000_000, id="large"),
    ],
)
def test_a_change_that_cannot_be_stored_holds_only_a_replay(
    tasks: Tasks, attribute: str, value: object
) -> None:
    def run() -> None:
        Researcher().change(lambda researcher: setattr(researcher, attribute, value))
        effects.append("continued")
        replay()

    handle = tasks.start(run)

    assert f"cannot restore self.{attribute}, which the tool 'change'" in tasks.held_message(handle)
    assert handle.describe().error["code"] == "state-lost"
    assert "does not match" not in str(tasks.client.tasks.why(handle.id))
    assert effects == ["continued"]
    assert "hunter22" not in tasks.stored(handle)
    tasks.client.tasks.resume(handle.id)
    assert handle.result(60) is None


@pytest.mark.parametrize(
    ("attribute", "value"),
    [("issue_key", "ABC-1"), ("author", "Ann"), ("code", "login(\n    token=token)")],
)
def test_data_that_only_resembles_a_secret_is_restored(
    tasks: Tasks, attribute: str, value: str
) -> None:
    def run() -> Any:
        researcher = Researcher()
        researcher.change(lambda researcher: setattr(researcher, attribute, value))
        replay()
        return getattr(researcher, attribute)

    assert tasks.start(run).result(60) == value


@pytest.mark.parametrize("value", [threading.Lock(), pytest.param("x" * 2_000_000, id="large")])
def test_a_cache_that_cannot_be_stored_holds_no_replay(tasks: Tasks, value: object) -> None:
    def run() -> None:
        Researcher().change(lambda researcher: setattr(researcher, "cache", value))
        replay()

    assert tasks.start(run).result(60) is None


class Collector:
    """Each tool gets to `found` in another way."""

    def __init__(self) -> None:
        self.found: list[str] = []
        self.answers: list[str] = []
        self._private: list[str] = []
        self._actions = {"add": self._add}
        self.helper = SimpleNamespace(found=self.found)
        self.child = Child(self)

    def _add(self, item: str) -> None:
        self.found.append(item)

    @property
    def items(self) -> list[str]:
        return self.found

    @durable_tool
    def by_method(self) -> None:
        self._add("a")

    @durable_tool
    def by_property(self) -> None:
        self.items.append("a")

    @durable_tool
    def by_comprehension(self) -> None:
        [self._add(item) for item in "a"]

    @durable_tool
    def by_table(self) -> None:
        self._actions["add"]("a")

    @durable_tool
    def by_name(self, name: str = "_add") -> None:
        getattr(self, name)("a")

    @durable_tool
    def by_function(self) -> None:
        Collector._add(self, "a")

    @durable_tool
    def by_namespace(self) -> None:
        self.helper.found.append("a")

    @durable_tool
    def by_child(self) -> None:
        self.child.add("a")

    @cache  # noqa: B019 - the class then refers to the object
    def _normalized(self, item: str) -> str:
        return item.lower()

    @durable_tool
    def by_cached_method(self) -> None:
        self.found.append(self._normalized("A"))

    @durable_tool
    def by_another_name_for_self(this) -> None:  # noqa: N805
        this.found.append("a")

    @durable_tool
    def keep_privately(self) -> None:
        self._private.append("hunter22")


class Child:
    def __init__(self, parent: Collector) -> None:
        self._parent = parent

    def add(self, item: str) -> None:
        self._parent.found.append(item)


@pytest.mark.parametrize("tool", [name for name in vars(Collector) if name.startswith("by_")])
def test_a_change_is_restored_however_the_tool_makes_it(tasks: Tasks, tool: str) -> None:
    def run() -> Any:
        collector = Collector()
        getattr(collector, tool)()
        replay()
        return collector.found

    assert tasks.start(run).result(60) == ["a"]


class Caller:
    def __init__(self, callback: Any) -> None:
        self._callback = callback

    @durable_tool
    def call(self) -> None:
        self._callback("a")

    @durable_tool
    def look_up(self) -> None:
        self._callback["add"]("a")

    @durable_tool
    def keep_privately(self) -> None:
        self._callback.found.append("hunter22")


def through_closure(collector: Collector) -> None:
    add = collector.found.append
    durable_tool(lambda: add("a"))()


def through_table(collector: Collector) -> None:
    Caller({str(n): str for n in range(9)} | {"add": collector._add}).look_up()


ROUTES: dict[str, Callable[[Collector], object]] = {
    "method": lambda collector: Caller(collector._add).call(),
    "method of a list": lambda collector: Caller(collector.found.append).call(),
    "lambda": lambda collector: Caller(lambda item: collector.found.insert(0, item)).call(),
    "table": through_table,
    "closure": through_closure,
    "default": lambda collector: durable_tool(lambda found=collector.found: found.append("a"))(),
    "argument": durable_tool(lambda given: given._add("a")),
}


@pytest.mark.parametrize("route", ROUTES)
def test_a_change_to_an_object_that_the_tool_was_given_is_restored(
    tasks: Tasks, route: str
) -> None:
    def run() -> Any:
        collector = Collector()
        ROUTES[route](collector)
        replay()
        return collector.found

    assert tasks.start(run).result(60) == ["a"]


@pytest.mark.parametrize(
    ("owner", "name"),
    [(Collector, "_private"), (lambda: Caller(Collector()), "_callback.found")],
)
def test_a_private_list_that_has_grown_holds_a_replay(tasks: Tasks, owner: Any, name: str) -> None:
    def run() -> None:
        owner().keep_privately()
        replay()

    handle = tasks.start(run)

    assert f"cannot restore self.{name}," in tasks.held_message(handle)
    assert "hunter22" not in tasks.stored(handle)


def test_what_the_handler_changes_beside_a_tool_is_not_the_tools(tasks: Tasks) -> None:
    async def run() -> Any:
        collector, has_answer, has_begun = Collector(), asyncio.Event(), asyncio.Event()

        @durable_tool
        async def slow() -> None:
            collector.found.append("slow")
            has_begun.set()
            await has_answer.wait()

        @durable_tool
        async def quick() -> None:
            await has_begun.wait()
            collector.helper.name = "quick"

        async def note_answer() -> None:
            await quick()
            collector.answers.append(uuid4().hex)
            has_answer.set()

        await asyncio.gather(slow(), note_answer())
        await replay()
        return len(collector.answers), collector.found, collector.helper.name

    assert tasks.start(run).result(60) == [1, ["slow"], "quick"]


def test_a_change_that_no_longer_fits_holds_the_replay_of_an_outer_step(tasks: Tasks) -> None:
    def research(researcher: Researcher) -> None:
        researcher.change(lambda researcher: researcher.kept.append(1))
        effects.append("continued")
        raise ConnectionError

    def run() -> None:
        researcher = Researcher(kept=None if effects else [])
        coordq.current_context().step("research", research, researcher)

    assert "cannot restore self.kept" in tasks.held_message(tasks.start(run))
    assert effects == ["continued"]


# -- Objects and modules that outlive the task -----------------------------------------------------


class Service:
    def __init__(self) -> None:
        self.client: object = None
        self.pages: dict[str, str] = {}
        self.requests = 0

    @durable_tool
    def get(self, page: str) -> None:
        global lookups, request_id, cached_page, connection  # noqa: PLW0603
        self.client = connection = threading.Lock()
        self.pages[page] = cached_page = f"the text of {page}"
        self.requests += 1
        lookups += 1
        request_id += 1


@cache
def lazy_service() -> Service:
    return Service()


@durable_tool
def open_project(variable: str, name: Any) -> None:
    globals()[variable] = name
    notes.append(name)


HOOKS = {"add": Collector()._add}
sessions: dict[str, Collector] = {}


class Session:
    user = ""


@durable_tool
def open_order(user: str, number: int) -> None:
    global order_id
    Session.user, order_id = user, number


def forget_process() -> None:
    """Gives this process the state of one that has just started."""
    globals().update(project=None, _project=None, order_id=0)
    Session.user = ""
    notes.clear()
    lazy_service.cache_clear()
    tool_variables._last_setters.clear()
    vars(tool_variables)["_INSTANCE"] += "+"


@pytest.fixture(autouse=True)
def _new_process() -> None:
    forget_process()


agent = coordq.Agent("state")
RESOURCE = coordq.Depends(Service, scope="worker")
_work: list[Callable[[Service], object]] = []


@agent.task
def job(ctx: coordq.SyncContext, service: Service = RESOURCE) -> Any:
    _work[0](service)
    ctx.wait_approval("continue")
    return project, notes


@agent.task(isolation="process")
def isolated(ctx: coordq.SyncContext) -> Any:
    open_project("project", "novel")
    lazy_service().get("a")
    ctx.wait_approval("continue")
    return project, notes


def resume_in_new_process(client: Client, work: Any, name: str = "job") -> Any:
    _work[:] = [work]
    handle = client.tasks.enqueue(name, {})
    run_burst(client, agent)
    forget_process()
    client.tasks.approve(handle.id)
    run_burst(client, agent)
    return handle.describe()


@pytest.mark.parametrize("source", [lambda _: lazy_service(), lambda resource: resource])
def test_clients_and_caches_that_outlive_the_task_are_left_alone(
    client: Client, source: Callable[[Service], Service]
) -> None:
    task = resume_in_new_process(client, lambda resource: source(resource).get("a"))

    assert task.state == "succeeded"
    assert "the text of" not in str(client.tasks.journal(task.id, show_secrets=True).to_json())


@pytest.mark.parametrize(("name", "restored"), [("job", []), ("isolated", ["novel"])])
def test_a_modules_variable_is_restored(client: Client, name: str, restored: Any) -> None:
    """A module's list may be a cache, unless the process belongs to the task."""
    task = resume_in_new_process(client, lambda _: open_project("project", "novel"), name)

    assert task.result == ["novel", restored]


def test_a_numeric_id_and_an_attribute_of_a_class_are_restored(client: Client) -> None:
    resume_in_new_process(client, lambda _: open_order("ann", 17))

    assert (Session.user, order_id) == ("ann", 17)


def test_a_variable_is_restored_although_another_tasks_tool_was_running(tasks: Tasks) -> None:
    has_begun, is_set = threading.Event(), threading.Event()

    @durable_tool
    def stand_by() -> None:
        has_begun.set()
        is_set.wait(60)

    def run() -> Any:
        open_order("ann", 17)
        if not is_set.is_set():
            forget_process()
        is_set.set()
        replay()
        return order_id

    tasks.start(stand_by)
    has_begun.wait(60)

    assert tasks.start(run).result(60) == 17


def test_a_private_variable_of_a_module_holds_a_replay_in_another_process(client: Client) -> None:
    task = resume_in_new_process(client, lambda _: open_project("_project", "novel"))

    assert task.held
    assert f"cannot restore {__name__}._project" in task.error["message"]


@pytest.mark.parametrize("ends_in_tool", [False, True])
def test_a_process_that_a_tool_leaves_running_holds_a_replay_in_another_process(
    client: Client, *, ends_in_tool: bool
) -> None:
    with ExitStack() as processes:

        @durable_tool
        def start_server(stack: ExitStack) -> None:
            stack.callback(stack.enter_context(subprocess.Popen(["/bin/sleep", "600"])).kill)
            if ends_in_tool:
                stack.close()

        task = resume_in_new_process(client, lambda _: start_server(processes))

    assert task.state == ("succeeded" if ends_in_tool else "scheduled")
    assert ends_in_tool or "subprocess, which the tool 'start_server'" in task.error["message"]


def test_a_private_variable_holds_no_replay_in_its_own_process(tasks: Tasks) -> None:
    def run() -> Any:
        open_project("_project", "novel")
        replay()
        return _project

    assert tasks.start(run).result(60) == "novel"


def test_the_callbacks_in_a_modules_table_are_not_the_tools(client: Client) -> None:
    assert resume_in_new_process(client, lambda _: Caller(HOOKS).look_up()).state == "succeeded"


def test_the_list_of_an_object_that_each_run_registers_holds_a_replay(tasks: Tasks) -> None:
    def run() -> None:
        sessions["current"] = Collector()
        sessions["current"].by_method()
        replay()

    assert "cannot restore self.found," in tasks.held_message(tasks.start(run))


def test_the_list_of_a_shared_object_holds_no_replay_in_its_own_process(tasks: Tasks) -> None:
    def run() -> Any:
        collector.by_method()
        replay()
        return collector.found

    collector = sessions["shared"] = Collector()

    assert tasks.start(run).result(60) == ["a"]


def test_the_list_of_a_shared_object_holds_a_replay_in_another_process(client: Client) -> None:
    researcher = Researcher()

    task = resume_in_new_process(client, lambda _: researcher.search("a"))

    assert "cannot restore self.sources," in task.error["message"]


@pytest.mark.parametrize("names", [("ann", "bob"), (1, 2)])
@pytest.mark.parametrize("variable", ["project", "_project"])
def test_two_tasks_that_set_one_variable_fail(tasks: Tasks, variable: str, names: Any) -> None:
    both_have_set = threading.Barrier(2)

    def run(name: str) -> None:
        try:
            open_project(variable, name)
        finally:
            both_have_set.wait(60)

    for handle in [tasks.start(partial(run, name)) for name in names]:
        with pytest.raises(TaskFailed, match=f'{__name__}.{variable}, .*isolation="process"'):
            handle.result(60)


settings = Researcher()
_schema = None


@durable_tool
def open_folder(name: str) -> None:
    settings.folder = name


def test_two_tasks_that_set_an_attribute_of_a_modules_object_fail(tasks: Tasks) -> None:
    both_have_set = threading.Barrier(2)

    def run(name: str) -> None:
        try:
            open_folder(name)
        finally:
            both_have_set.wait(60)

    for handle in [tasks.start(partial(run, name)) for name in ("ann", "bob")]:
        with pytest.raises(TaskFailed, match=r"settings\.folder"):
            handle.result(60)


@pytest.mark.parametrize("setter", ["other code", "first use"])
def test_a_variable_that_is_not_the_tasks_state_fails_none(
    tasks: Tasks, monkeypatch: pytest.MonkeyPatch, setter: str
) -> None:
    monkeypatch.setitem(globals(), "_schema", None)
    all_are_running, is_set = threading.Barrier(3), threading.Event()

    @durable_tool
    def query() -> None:
        global _schema  # noqa: PLW0603
        all_are_running.wait(60)
        is_set.wait(60)
        if _schema is None:
            _schema = "create table"

    handles = [tasks.start(query) for _ in range(2)]
    all_are_running.wait(60)
    if setter == "other code":
        globals()["project"] = "set outside tools"
    is_set.set()

    assert [handle.result(60) for handle in handles] == [None, None]


def test_tasks_may_set_one_variable_one_after_the_other(tasks: Tasks) -> None:
    def run(name: str) -> Any:
        open_project("project", name)
        return project

    assert [tasks.start(partial(run, name)).result(60) for name in "ab"] == ["a", "b"]


def test_parallel_tasks_may_share_clients_counters_and_caches(tasks: Tasks) -> None:
    both_have_called = threading.Barrier(2)

    def run(page: str) -> None:
        service.get(page)
        both_have_called.wait(60)

    service = lazy_service()
    handles = [tasks.start(partial(run, page)) for page in "ab"]

    assert [handle.result(60) for handle in handles] == [None, None]
