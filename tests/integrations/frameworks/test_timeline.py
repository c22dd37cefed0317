"""The dashboard and `coordq show` say what an agent has done, whatever its framework."""

from __future__ import annotations

import asyncio
import html
import re
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Annotated, Any

import pytest
from pydantic import BaseModel, Field, SecretStr

from benchmarks.provider import LocalProvider, Turn
from coordq import Agent, Client, current_context
from coordq.base.ids import shard_of
from coordq.base.masking import MASK
from coordq.engine import keys
from coordq.errors import InvalidOption
from coordq.integrations.any_agent import durable_tool
from coordq.testing import InProcessWorker, run_burst
from coordq.work.journal._sync.api import get_entries
from dashboard import sample

pytest.importorskip("openai")
pytest.importorskip("jinja2")

from starlette.testclient import TestClient

from coordq.interfaces.dashboard import create_app
from dashboard.support import next_turn
from tests.integrations.frameworks import support_desk

pytestmark = [
    pytest.mark.integration,
    pytest.mark.usefixtures("exact_replays"),
    pytest.mark.filterwarnings("ignore:Model .* is deprecated by its provider"),
]


@dataclass
class Desk:
    """Runs the agent of one integration, and reads its steps as an engineer does."""

    client: Client
    provider: LocalProvider
    integration: str

    def run(self, **args: str) -> Any:
        args |= {"integration": self.integration, "url": self.provider.url}
        handle = self.client.tasks.enqueue("help_desk", args)
        handle.result(timeout=120)
        return handle

    def page(self, task_id: str) -> str:
        browser = TestClient(create_app(self.client, authorize=lambda _: "ada"))
        while 'id="timeline"' not in (page := browser.get(f"/tasks/show?id={task_id}").text):
            assert "loading" in page
        return str(page).partition('id="timeline"')[2].partition("</table>")[0]

    def rows(self, task_id: str) -> list[str]:
        rows = re.findall(r"<tr id=.*?</tr>", self.page(task_id), re.DOTALL)
        return [" ".join(html.unescape(re.sub(r"<[^>]*>", " ", row)).split()) for row in rows]

    def shown(self, task_id: str) -> str:
        with sample.running(self.client, "show", task_id) as command:
            return command.communicate()[0].partition("steps:\n")[2].partition("\nresult:")[0]


@pytest.fixture(params=support_desk.INTEGRATIONS)
def desk(request: pytest.FixtureRequest, client: Client, provider: LocalProvider) -> Iterator[Desk]:
    pytest.importorskip(request.param.partition(":")[0])
    provider.model = partial(next_turn, turns=3)
    with InProcessWorker(client, support_desk.agent):
        yield Desk(client, provider, request.param)


@pytest.mark.long
def test_thirty_turns_read_like_the_conversation(desk: Desk) -> None:
    desk.provider.model = next_turn
    task_id = desk.run().id

    rows, shown = desk.rows(task_id), desk.shown(task_id)

    assert [row.split()[0] for row in rows] == ["model", "tool"] * 30 + ["model"]
    assert [number for number, row in enumerate(rows) if " failed " in row] == [3]
    assert rows[0].startswith("model gpt-5-mini ")
    assert "I will look up order A-1041. Calls find_order" in rows[0]
    assert rows[0].endswith(f" {desk.provider.calls[0].tokens} tokens")
    assert re.search(r"tool find_order .*order='A-1041' .*Refurbished phone", rows[1])
    assert re.search(r"tool refund .*amount=249.0, method='card' .*card has expired", rows[3])
    assert "I will send a voucher." in rows[4]
    steps, _, _ = shown.partition("\njob:\n")
    assert re.findall(r"^  (\w+)", steps, re.MULTILINE) == [row.split()[0] for row in rows]
    assert re.search(r"tool refund .* failed\n +args: .*method='card'\n.*card has expired", shown)
    assert "says: The card has expired. I will send a voucher.\n    calls: refund" in shown
    assert not re.search(r"[0-9a-f]{10}", " ".join(rows) + shown)

    entries = get_entries(desk.client.engine, task_id)
    without_summaries = sum(len(replace(entry, summary=None).dump()) for entry in entries)
    assert sum(len(entry.dump()) for entry in entries) <= 1.2 * without_summaries


@pytest.mark.parametrize(
    ("row", "repeated_calls"), [("tool refund #2", 1), ("model gpt-5-mini #3", 2)]
)
def test_a_task_is_retried_from_a_row(desk: Desk, row: str, repeated_calls: int) -> None:
    handle, tasks = desk.run(), desk.client.tasks
    labels = [text.partition(" Retry from here ")[2] for text in desk.rows(handle.id)]
    index = next(index for index, label in enumerate(labels) if label.startswith(row))
    button = re.findall(r'"step": "(.*?)"', desk.page(handle.id))[index]

    preview = tasks.preview_retry(handle.id, from_step=row)
    assert preview == tasks.preview_retry(handle.id, from_step=button)
    assert (preview.from_step, preview.steps[0], len(preview.kept_steps)) == (row, row, index)
    tasks.retry(handle.id, from_step=button)
    handle.result(timeout=120)

    assert len(desk.provider.calls) == 4 + repeated_calls
    assert len(desk.rows(handle.id)) == len(labels)


def test_secrets_are_masked_and_a_model_injects_nothing(desk: Desk) -> None:
    pin = "4711-0815"
    # The secret lies where a long argument is shortened.
    order = f'{{"api_key": 1}} {"x" * 78}{pin}'
    turns: Iterator[Turn] = iter(
        [
            (f"<script>é\x1b[2J\n  tool forged {pin}", [("find_order", {"order": order})]),
            ('{"password": "hunter22"}', []),
        ]
    )
    desk.provider.model = lambda _: next(turns)
    task_id = desk.run(pin=pin).id

    page, shown = desk.page(task_id), desk.shown(task_id)

    for text in (html.unescape(page), shown):
        assert "<script>é\\x1b[2J" in text
        assert f"tool forged {MASK}" in text
        assert not re.search("4711-|hunter22|\x1b", text)
    assert "<script" not in page
    assert not re.search(r"^ *tool forged", shown, re.MULTILINE)


def test_a_run_without_summaries_is_listed_by_its_keys(desk: Desk) -> None:
    """An older journal has the same entries, but no summaries."""
    task_id, engine = desk.run().id, desk.client.engine
    shard = shard_of(task_id)
    journal = keys.journal(keys.root(engine.namespace, shard), task_id)
    for entry in get_entries(engine, task_id):
        engine.execute(shard, "HSET", journal, entry.number, replace(entry, summary=None).dump())

    rows, shown = desk.rows(task_id), desk.shown(task_id)

    steps = desk.client.tasks.steps(task_id)
    assert len(rows) == len(steps)
    assert all(step.key in " ".join(rows) and step.key in shown for step in steps)


def test_a_node_without_calls_has_a_row(client: Client, provider: LocalProvider) -> None:
    graphs = pytest.importorskip("langgraph.graph")
    from coordq.integrations.langchain import run_agent

    agent = Agent("graph")

    @agent.task
    def triage() -> None:
        graph = graphs.StateGraph(dict).add_node("classify", lambda _: {"is_urgent": True})
        run_agent(graph.set_entry_point("classify").compile(), {})

    with InProcessWorker(client, agent):
        handle = client.tasks.enqueue("triage", {})
        handle.result(timeout=60)

    (row,) = Desk(client, provider, "").rows(handle.id)
    assert row.startswith("node classify ")


class Customer(BaseModel):
    name: str
    card: str = Field(repr=False)


@dataclass(slots=True)
class Account:
    user: str
    pin: str = field(repr=False)


def test_secrets_that_the_application_passes_to_a_tool_are_not_stored(client: Client) -> None:
    """Only the row has the arguments, so nothing else would have stored these."""
    agent = Agent("secrets")

    @durable_tool
    def connect(*_values: Any, **_named: Any) -> str:
        return 'HTTP 200: {"access_token": "hunter-5"}' + "x" * 30_000

    @agent.task
    def job() -> None:
        connect(Customer(name="Ada", card="hunter-1"), Account("bob", "hunter-2"))
        connect(url="postgres://ann:hunter-3@db", key=SecretStr("hunter-4"))
        connect(auth=("ann", "hunter-8"))
        connect(body='{"password": "hunter-6"}', command="API_KEY=hunter-7 run")

    handle = client.tasks.enqueue("job")
    run_burst(client, agent)

    summaries = str([step.summary for step in client.tasks.steps(handle.id)])
    assert all(text in summaries for text in ("Ada", "bob", "postgres://ann:", "HTTP 200", " run"))
    assert "hunter" not in summaries


def test_a_graph_shows_a_handled_error_and_no_injected_argument(client: Client) -> None:
    graphs = pytest.importorskip("langgraph.graph")
    from langchain_core.tools import InjectedToolArg, tool

    from coordq.integrations.langchain import run_agent

    def search(query: str, prompt: str) -> str:
        """Finds nothing."""
        return f"{len(query)} {len(prompt)}"

    search.__annotations__["prompt"] = Annotated[str, InjectedToolArg]

    def think(_: Any) -> None:
        tool(search).invoke({"query": "bees", "prompt": "You are a beekeeper."})
        raise ValueError("no bees")

    agent = Agent("graph")

    @agent.task
    def job() -> None:
        graph = graphs.StateGraph(dict).add_node("think", think, error_handler=lambda _: {})
        run_agent(graph.set_entry_point("think").compile(), {})

    handle = client.tasks.enqueue("job")
    run_burst(client, agent)

    summaries = str([step.summary for step in client.tasks.steps(handle.id)])
    assert "query='bees'" in summaries
    assert "ValueError: no bees" in summaries
    assert "beekeeper" not in summaries


def test_a_retry_from_a_tool_keeps_a_step_that_ended_while_the_tool_ran(client: Client) -> None:
    agent = Agent("parallel")
    has_started, has_charged = asyncio.Event(), asyncio.Event()

    @durable_tool
    async def refund() -> None:
        has_started.set()
        await has_charged.wait()

    async def charge() -> None:
        await has_started.wait()
        ctx: Any = current_context()
        await ctx.step("charge", str)
        has_charged.set()

    @agent.task
    async def job() -> None:
        await asyncio.gather(refund(), charge())

    handle = client.tasks.enqueue("job")
    run_burst(client, agent)

    assert client.tasks.preview_retry(handle.id, from_step="tool refund").kept_steps == ("charge",)
    with pytest.raises(InvalidOption, match=r"Its steps are charge.* tool refund"):
        client.tasks.preview_retry(handle.id, from_step="tool refunt")
