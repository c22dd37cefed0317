"""Every tool call has a row, and a retry from a failed one keeps the calls beside it."""

from __future__ import annotations

import asyncio
import json
import re
import threading
from collections.abc import Iterator
from typing import Any

import pytest
from pydantic import SecretStr, ValidationError, validate_call
from starlette.testclient import TestClient

from benchmarks.provider import LocalProvider, Turn
from coordq import Agent, Client, current_context
from coordq.errors import TaskFailed
from coordq.integrations.any_agent import durable_models, durable_tool
from coordq.interfaces.dashboard import create_app
from coordq.testing import InProcessWorker
from tests.integrations.frameworks.application import new_client
from tests.integrations.frameworks.test_timeline import Desk
from tests.waiting import wait_until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore:Model .* is deprecated by its provider"),
]

MODEL = "gpt-5-mini"
agent = Agent("parallel-desk")


class Shop:
    """What the tools do. They reach it through a class, so that no step records its state."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.mails: list[str] = []
        self.booking_keys: list[str] = []
        self.is_sending = threading.Event()
        self.refunds = 0

    def wait_for_failure(self, task_id: str) -> None:
        wait_until(lambda: any(step.errors for step in self.client.tasks.steps(task_id)))


class Shops:
    current: Shop


def notify(order: str) -> str:
    """Sends a mail, and ends after the refund has failed."""
    shop = Shops.current
    shop.mails.append(order)
    shop.is_sending.set()
    if len(shop.mails) == 1:
        shop.wait_for_failure(current_context().task_id)
    return "sent"


async def browse() -> None:
    """Runs until it is cancelled."""
    Shops.current.is_sending.set()
    await asyncio.Event().wait()


async def book() -> str:
    """Has its effect at once, but gets no answer the first time."""
    shop = Shops.current
    shop.booking_keys.append(current_context().idempotency_key)
    if len(shop.booking_keys) == 1:
        await browse()
    return "booked"


def refund(amount: float) -> str:
    """Fails the first time."""
    shop = Shops.current
    assert shop.is_sending.wait(60)
    shop.refunds += 1
    if shop.refunds == 1:
        raise ValueError("the bank is closed")
    return f"refunded {amount}"


async def with_pydantic_ai(url: str) -> object:
    import pydantic_ai
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    from coordq.integrations.pydantic_ai import CoordqDurability

    async with new_client(url) as client:
        model = OpenAIChatModel(MODEL, provider=OpenAIProvider(openai_client=client))
        tools: Any = [notify, browse, book, refund]
        clerk = pydantic_ai.Agent(
            model, name="clerk", tools=tools, capabilities=[CoordqDurability()]
        )
        return (await clerk.run("Help")).output


async def with_openai_agents(url: str) -> object:
    from agents import OpenAIProvider, RunConfig, function_tool

    from coordq.integrations.openai_agents import DurableAgent, DurableRunner

    def report(_context: Any, error: Exception) -> str:
        if "bank" in str(error):
            raise error
        return str(error)

    tools: Any = [function_tool(notify), function_tool(book)]
    tools.append(function_tool(refund, failure_error_function=report))
    clerk = DurableAgent[None]("clerk", model=MODEL, tools=tools)
    async with new_client(url) as client:
        provider = OpenAIProvider(openai_client=client, use_responses=False)
        config = RunConfig(model_provider=provider, tracing_disabled=True)
        return (await DurableRunner().run(clerk, "Help", run_config=config)).final_output


async def with_langchain(url: str) -> object:
    from langchain.agents import create_agent
    from langchain_openai import ChatOpenAI

    from coordq.integrations.langchain import arun_agent

    model = ChatOpenAI(model=MODEL, base_url=url, api_key=SecretStr("none"))
    clerk = create_agent(model, [notify, book, refund], name="clerk")
    return (await arun_agent(clerk, {"messages": [("user", "Help")]}))["messages"][-1].text


async def with_own_loop(url: str) -> object:
    tools: Any = {"notify": durable_tool(notify), "refund": durable_tool(validate_call(refund))}

    async def answer(call: Any) -> dict[str, str]:
        tool, args = tools[call.function.name], json.loads(call.function.arguments)
        try:
            result = await asyncio.to_thread(tool, **args)
        except ValidationError as error:
            result = str(error)
        return {"role": "tool", "tool_call_id": call.id, "content": result}

    messages: list[Any] = [{"role": "user", "content": "Help"}]
    async with new_client(url) as client:
        with durable_models():
            while True:
                response = await client.chat.completions.create(model=MODEL, messages=messages)
                message = response.choices[0].message
                if not message.tool_calls:
                    return message.content
                messages += [
                    message.to_dict(),
                    *await asyncio.gather(*map(answer, message.tool_calls)),
                ]


INTEGRATIONS = {
    "openai": with_own_loop,
    "pydantic_ai": with_pydantic_ai,
    "agents": with_openai_agents,
    "langchain_openai": with_langchain,
}


@agent.task(max_attempts=1)
async def help_desk(integration: str, url: str) -> str:
    return str(await INTEGRATIONS[integration](url))


@agent.task(max_attempts=1)
async def careful_desk(integration: str, url: str) -> str:
    try:
        return str(await INTEGRATIONS[integration](url))
    except Exception:  # noqa: BLE001 - each framework raises another class
        return await current_context().step("apologize", str, "Sorry")


@pytest.fixture(params=INTEGRATIONS)
def desk(request: pytest.FixtureRequest, client: Client, provider: LocalProvider) -> Iterator[Desk]:
    pytest.importorskip(request.param)
    Shops.current = Shop(client)
    with InProcessWorker(client, agent):
        yield Desk(client, provider, request.param)


def labels(desk: Desk, task_id: str) -> list[str]:
    """Returns the first two words of each row, which the page and the command must agree on."""
    rows = [" ".join(row.split()[:2]) for row in desk.rows(task_id)]
    shown = re.split(r"\n\w", desk.shown(task_id))[0]
    assert re.findall(r"^  (\w+ \S+)", shown, re.MULTILINE) == rows
    return rows


@pytest.mark.long
def test_a_retry_from_a_failed_tool_keeps_the_tool_beside_it(
    desk: Desk, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = [("notify", {"order": "A-1"}), ("refund", {"amount": 5})]
    turns: Iterator[Turn] = iter([("", calls), ("Done", [])])
    desk.provider.model = lambda _: next(turns)
    tasks = desk.client.tasks
    handle = tasks.enqueue("help_desk", {"integration": desk.integration, "url": desk.provider.url})
    with pytest.raises(TaskFailed, match="the bank is closed"):
        handle.result(timeout=60)

    assert {"tool refund", "tool notify"} <= set(labels(desk, handle.id))
    monkeypatch.setattr("coordq.interfaces.dashboard.app.FIRST_BYTE_S", 3600)
    page = TestClient(create_app(desk.client, authorize=lambda _: "ada"))
    error_card = page.get(f"/tasks/show?id={handle.id}").text.partition("<h2>Error</h2>")[2]
    assert re.match(r"\s*<p>(tool refund|step-failed)</p>", error_card)
    preview = tasks.preview_retry(handle.id, from_step="tool refund")
    assert "tool notify" in preview.kept_steps
    tasks.retry(handle.id, from_step="tool refund", expected_version=preview.version)

    assert handle.result(timeout=60) == "Done"
    assert (Shops.current.mails, Shops.current.refunds) == (["A-1"], 2)


@pytest.mark.long
@pytest.mark.parametrize("desk", ["pydantic_ai"], indirect=True)
def test_an_interrupted_tool_has_a_row_and_the_preview_names_it(desk: Desk) -> None:
    desk.provider.model = lambda _: ("", [("browse", {}), ("refund", {"amount": 5})])
    tasks = desk.client.tasks
    handle = tasks.enqueue("help_desk", {"integration": desk.integration, "url": desk.provider.url})
    with pytest.raises(TaskFailed, match="the bank is closed"):
        handle.result(timeout=60)

    assert labels(desk, handle.id)[1:] == ["tool refund", "tool browse"]
    assert " cancelled " in desk.rows(handle.id)[2]
    preview = tasks.preview_retry(handle.id, from_step="tool refund")
    assert preview.steps == ("tool refund", "tool browse")


@pytest.mark.parametrize("task", ["help_desk", "careful_desk"])
@pytest.mark.parametrize("desk", ["pydantic_ai", "agents", "langchain_openai"], indirect=True)
def test_a_tool_that_a_failure_has_interrupted_keeps_its_key(desk: Desk, task: str) -> None:
    turns: Iterator[Turn] = iter([("", [("book", {}), ("refund", {"amount": 5})]), ("Done", [])])
    desk.provider.model = lambda _: next(turns)
    tasks = desk.client.tasks
    handle = tasks.enqueue(task, {"integration": desk.integration, "url": desk.provider.url})
    wait_until(lambda: tasks.get(handle.id).state.ended)

    assert "tool book" in tasks.preview_retry(handle.id, from_step="tool refund").steps
    tasks.retry(handle.id, from_step="tool refund")

    assert handle.result(timeout=60) == "Done"
    first, second = Shops.current.booking_keys
    assert first == second


def test_a_call_with_invalid_arguments_has_a_red_row(desk: Desk) -> None:
    calls = [("refund", {"amount": "much"})]
    turns: Iterator[Turn] = iter([("", calls), ("Sorry", []), ("Sorry again", [])])
    desk.provider.model = lambda _: next(turns)
    handle = desk.run()

    assert labels(desk, handle.id) == [f"model {MODEL}", "tool refund", f"model {MODEL}"]
    assert re.search(r"failed .*amount='much'", desk.rows(handle.id)[1])
    desk.client.tasks.retry(handle.id, from_step=f"model {MODEL} #2")
    assert handle.result(timeout=60) == "Sorry again"


def test_a_retry_keeps_a_step_that_ends_later_but_none_that_begins_later(client: Client) -> None:
    plain = Agent("plain")
    effects: list[str] = []
    has_failed = asyncio.Event()

    async def slow() -> None:
        await has_failed.wait()
        await current_context().step("inner", effects.append, "inner")

    async def check() -> None:
        try:
            await current_context().step.options(max_attempts=1)("check", int, "x")
        finally:
            has_failed.set()

    @plain.task
    async def job() -> None:
        step: Any = current_context().step
        await asyncio.gather(step("slow", slow), check(), return_exceptions=True)
        await asyncio.gather(*[step(key, effects.append, key) for key in "ab"])

    with InProcessWorker(client, plain):
        handle = client.tasks.enqueue("job")
        handle.result(timeout=60)
        preview = client.tasks.preview_retry(handle.id, from_step="check")
        client.tasks.retry(handle.id, from_step="check")
        handle.result(timeout=60)

    assert preview.kept_steps == ("slow/inner", "slow")
    assert sorted(effects) == ["a", "a", "b", "b", "inner"]
