"""Each request to a model is a step, with real SDKs against a provider on loopback."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import coordq
from benchmarks.provider import HttpRefusal, LocalProvider
from coordq import Client
from coordq.errors import InvalidInput, TaskFailed
from coordq.integrations.any_agent import ModelUsage, durable_models
from coordq.testing import FakeContext, InlineRunner, InProcessWorker
from coordq.work.replay import current
from tests.fixtures.processes import NewWorker
from tests.integrations.any_agent import sdk_agents, support
from tests.integrations.any_agent.sdk_agents import AGENTS, async_chat, chat, openai_client
from tests.integrations.any_agent.support import (
    Tasks,
    calls,
    effects,
    look_up,
    mail,
    pay,
    refund,
    replay,
    shown_text,
)
from tests.integrations.frameworks import application
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

TOO_MANY = HttpRefusal(429, headers={"retry-after": "0.01"})


@pytest.mark.long
@pytest.mark.parametrize("sdk", ["chat", "anthropic"])
def test_after_a_kill_only_the_interrupted_request_is_sent_again(
    sdk: str, client: Client, provider: LocalProvider, new_worker: NewWorker, tmp_path: Path
) -> None:
    """The reader has already got the first word of the interrupted answer."""
    pytest.importorskip("openai" if sdk == "chat" else sdk)
    new_worker(targets=(sdk_agents.__file__,), lease_s=60, stall_after_s=60)
    provider.held_call = 3
    args = {"sdk": sdk, "url": provider.url, "prompt": calls("refund 1", "refund 2")}
    handle = client.tasks.enqueue("serve", args | {"folder": str(tmp_path)}, budget=10_000)
    next(item for item in handle.stream(timeout=60) if item.kind == "chunk")

    os.kill(int((tmp_path / "pid").read_text()), signal.SIGKILL)

    assert handle.result(120) == shown_text(handle) == "Done: refunded 1, refunded 2"
    assert (tmp_path / "effects").read_text() == "refund 1\nrefund 2\n"
    first, second, _interrupted, third = (call.tokens for call in provider.calls)
    assert client.tasks.budgets(handle.id)[0].spent == first + second + third


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("sdk", AGENTS)
def test_each_api_is_stored_counted_and_emitted(tasks: Tasks, sdk: str, *, stream: bool) -> None:
    """Each provider reports its text, its tool calls and its cached tokens in another way."""
    usages: list[ModelUsage] = []
    tasks.provider.cached_tokens = 5

    def cost(usage: ModelUsage) -> float:
        usages.append(usage)
        return usage.input_tokens + usage.output_tokens

    def run() -> str:
        with durable_models(emit=True, cost=cost):
            answer = AGENTS[sdk](
                tasks.url, calls("look_up 1", "mail 2"), look_up, mail, stream=stream
            )
        replay()
        return answer

    handle = tasks.start(run)

    assert handle.result(60) == shown_text(handle) == "Done: found 1, sent 2"
    assert effects == ["look_up 1", "mail 2", "look_up 1"]
    assert (len(tasks.provider.calls), tasks.spent(handle)) == (3, tasks.served())
    output_tokens = 30 if sdk == "anthropic" else 20
    assert {(one.model, one.output_tokens, one.cached_tokens) for one in usages} == {
        ("m", output_tokens, 5)
    }
    assert tasks.log(handle).count("the replay ran these tools again: look_up. ") == 1
    names = [step.key.partition("[")[0] for step in tasks.client.tasks.steps(handle.id)]
    assert names == ["model m", "model m", "start mail", "mail", "model m"]


@pytest.mark.parametrize("sdk", AGENTS)
def test_a_stream_that_breaks_off_is_asked_for_again(tasks: Tasks, sdk: str) -> None:
    """The SDKs accept half an answer, which the step would keep for ever."""
    tasks.provider.broken_call = 1

    def run() -> str:
        with durable_models(emit=True):
            return AGENTS[sdk](tasks.url, "two words", stream=True)

    handle = tasks.start(run)

    assert handle.result(60) == shown_text(handle) == "two words"


def in_thread(function: Callable[[], Any]) -> Any:
    """Misses an exception that is no `Exception`, as frameworks do, and would then hang."""
    outcome: Future[Any] = Future()

    def run() -> None:
        try:
            outcome.set_result(function())
        except Exception as error:  # noqa: BLE001
            outcome.set_exception(error)

    threading.Thread(target=run).start()
    return outcome.result()


async def in_producer(work: Awaitable[Any]) -> Any:
    """Does the same with an asyncio task, as frameworks do that stream their events."""
    results: asyncio.Queue[Any] = asyncio.Queue()

    async def produce() -> None:
        results.put_nowait(await work)

    producer = asyncio.create_task(produce())
    try:
        return await results.get()
    finally:
        await asyncio.gather(producer, return_exceptions=True)


PLACES = ["def", "pool", "thread", "loop", "loop in thread", "loop with producer"]
PLACES += ["async", "async pool", "async loop"]


@pytest.mark.parametrize("place", PLACES)
def test_an_agent_is_durable_in_any_thread_and_event_loop(tasks: Tasks, place: str) -> None:
    """Its approval ends the run from there, although the agent has a timeout around the tool."""

    def blocking() -> str:
        return chat(tasks.url, calls("mail 1", "refund 2"), mail, refund)

    async def awaiting() -> str:
        return await async_chat(tasks.url, calls("pay 1", "pay 2"), pay)

    def run() -> Any:
        with durable_models(emit=True), ThreadPoolExecutor() as pool:
            places: dict[str, Callable[[], Any]] = {
                "def": blocking,
                "pool": lambda: pool.submit(blocking).result(),
                "thread": lambda: in_thread(blocking),
                "loop": lambda: asyncio.run(awaiting()),
                "loop with producer": lambda: asyncio.run(in_producer(awaiting())),
                "loop in thread": lambda: in_thread(lambda: asyncio.run(awaiting())),
            }
            return places[place]()

    async def run_async() -> Any:
        loop = asyncio.get_running_loop()
        with durable_models(emit=True):
            places: dict[str, Callable[[], Any]] = {
                "async": awaiting,
                "async pool": lambda: loop.run_in_executor(None, blocking),
                "async loop": lambda: asyncio.to_thread(asyncio.run, awaiting()),
            }
            return await places[place]()

    handle = tasks.start(run_async if place.startswith("async") else run)
    if "loop" in place or place == "async":
        tasks.approve(handle)
        wait_until(lambda: effects)
    tasks.approve(handle)

    answer = handle.result(60)
    assert answer in {"Done: sent 1, refunded 2", "Done: paid 1, paid 2"}
    assert (shown_text(handle), len(effects)) == (answer, 2)
    assert (len(tasks.provider.calls), tasks.spent(handle)) == (3, tasks.served())
    assert "warning" not in tasks.log(handle)


def test_a_thread_that_outlives_its_block_stops_at_its_next_request(tasks: Tasks) -> None:
    """The worker cancels the handler at once, but cannot interrupt the tool in the thread."""
    has_left_block = threading.Event()

    def slow(n: int) -> None:
        effects.append("slow")
        has_left_block.wait(60)

    async def run() -> None:
        try:
            with durable_models():
                await asyncio.to_thread(chat, tasks.url, calls("slow 1", "mail 2"), slow, mail)
        finally:
            has_left_block.set()

    handle = tasks.start(run)
    wait_until(lambda: effects)
    tasks.client.tasks.cancel(handle.id)

    wait_until(lambda: handle.describe().state == "cancelled")
    assert (effects, len(tasks.provider.calls)) == (["slow"], 1)


def test_a_sync_client_may_not_block_the_workers_event_loop(tasks: Tasks) -> None:
    """The SDK wraps the error in one of its own, and the handler catches that."""

    async def run() -> None:
        with durable_models(), suppress(Exception), openai_client(tasks.url, max_retries=0) as sdk:
            sdk.embeddings.create(model="m", input="a")

    with pytest.raises(TaskFailed, match="Define the task with `def`"):
        tasks.start(run).result(60)


def test_other_requests_are_sent_as_before(tasks: Tasks) -> None:
    """That is a request for something else, one beside the block, and one after it."""
    httpx = pytest.importorskip("httpx")

    async def run() -> None:
        has_entered = asyncio.Event()

        async def beside() -> None:
            await has_entered.wait()
            await async_chat(tasks.url, "beside")

        other = asyncio.create_task(beside())
        with durable_models():
            has_entered.set()
            await other
            async with httpx.AsyncClient(verify=False, trust_env=False) as http:
                assert (await http.get(f"{tasks.url}/messages")).status_code == 501
        await async_chat(tasks.url, "after")

    handle = tasks.start(run)
    handle.result(60)

    assert tasks.client.tasks.steps(handle.id) == []
    assert "saw no request to a model" in tasks.log(handle)
    with durable_models():
        assert chat(tasks.url, calls("refund 1"), refund) == "Done: refunded 1"


def test_a_stream_without_usage_is_estimated(tasks: Tasks) -> None:
    """Otherwise a budget would never stop the agent."""

    def run() -> None:
        messages = [{"role": "user", "content": "word " * 100}]
        with durable_models(), openai_client(tasks.url) as sdk:
            for _ in range(2):
                list(sdk.chat.completions.create(model="m", messages=messages, stream=True))

    handle = tasks.start(run)
    handle.result(60)

    assert 400 < tasks.spent(handle) < 600
    assert tasks.log(handle).count("include_usage") == 1


@pytest.mark.parametrize("framework", ["pydantic_ai", "agents", "langchain_openai"])
def test_an_adapter_inside_a_block_is_counted_once(
    tasks: Tasks, framework: str, tmp_path: Path
) -> None:
    """The block adds only the embeddings, which no adapter sees."""
    pytest.importorskip(framework)

    async def run() -> Any:
        job = application.Job(tasks.url, calls("search 1"), tmp_path, [])
        with durable_models(emit=True):
            async with application.new_client(tasks.url) as sdk:
                vectors = await sdk.embeddings.create(model="e", input=["a"])
                await application.FRAMEWORKS[framework](job, sdk)
        await replay()
        return vectors.data[0].embedding

    handle = tasks.start(run)
    handle.result(60)

    assert (len(tasks.provider.calls), tasks.spent(handle)) == (3, tasks.served())
    assert shown_text(handle) == "Done: found 1"
    assert "warning" not in tasks.log(handle)


# -- Errors and limits -----------------------------------------------------------------------------


@pytest.mark.parametrize("is_async", [False, True])
def test_errors_of_the_provider_cause_no_replay(tasks: Tasks, *, is_async: bool) -> None:
    """A replay would repeat the tool. The three 429s use up none of the step's three attempts."""

    def look_up(n: int) -> str:
        effects.append(f"look_up {n}")
        tasks.provider.refuse_next = [*[TOO_MANY] * 3, HttpRefusal(500), HttpRefusal(503)]
        return "found"

    def run() -> str:
        with durable_models():
            if is_async:
                return asyncio.run(async_chat(tasks.url, calls("look_up 1"), look_up))
            return chat(tasks.url, calls("look_up 1"), look_up)

    assert tasks.start(run).result(60) == "Done: found"
    assert (effects, len(tasks.provider.refused)) == (["look_up 1"], 5)


def test_a_long_retry_after_frees_the_worker(tasks: Tasks) -> None:
    """A run stays in memory for ten minutes at most."""
    tasks.provider.refuse_next = [HttpRefusal(429, headers={"retry-after": "3600"})]

    def run() -> None:
        with durable_models():
            chat(tasks.url, "hello")

    handle = tasks.start(run)

    wait_until(lambda: handle.describe().state == "scheduled")


@pytest.mark.parametrize(("status", "requests"), [(401, 1), (503, 3)])
def test_the_sdk_gets_the_last_error_and_nothing_retries_it(
    tasks: Tasks, status: int, requests: int
) -> None:
    """The server repeats the API key in its error, which must not be stored."""
    tasks.provider.refuse_next = [HttpRefusal(status, f"bad {sdk_agents.API_KEY}")] * 10

    def run() -> str:
        effects.append("run")
        with durable_models():
            return chat(tasks.url, "hello")

    handle = tasks.start(run)
    with pytest.raises(TaskFailed, match=r"AuthenticationError|InternalServerError"):
        handle.result(60)

    assert (len(tasks.provider.refused), effects) == (requests, ["run"])
    assert "bad " in tasks.stored(handle)
    assert sdk_agents.API_KEY not in tasks.stored(handle)
    tasks.provider.refuse_next.clear()
    tasks.client.tasks.retry(handle.id)
    assert handle.result(60) == "hello"


def test_the_sdk_adds_no_attempts_after_a_lost_connection(tasks: Tasks) -> None:
    """The step has three attempts, and the SDK would make three such steps."""

    def run() -> None:
        with durable_models():
            chat("http://127.0.0.1:1/v1", "hello")

    handle = tasks.start(run)
    with pytest.raises(TaskFailed, match="APIConnectionError"):
        handle.result(60)

    assert [step.attempt for step in tasks.client.tasks.steps(handle.id)] == [3]


def test_a_key_that_is_no_valid_header_is_not_stored(tasks: Tasks) -> None:
    """The error of httpx quotes such a header."""

    def run() -> None:
        key = f"{sdk_agents.API_KEY}\n"
        with durable_models(), openai_client(tasks.url, api_key=key, max_retries=0) as sdk:
            sdk.embeddings.create(model="m", input="a")

    handle = tasks.start(run)
    with pytest.raises(TaskFailed):
        handle.result(60)

    assert "Illegal header" in tasks.stored(handle)
    assert sdk_agents.API_KEY not in tasks.stored(handle)


def test_a_used_up_budget_reaches_the_handler(tasks: Tasks) -> None:
    """The agent has passed the error of its tool to the model, and the SDK has wrapped the next."""

    def run() -> None:
        with durable_models(), suppress(Exception):
            chat(tasks.url, calls("mail 1"), mail)

    with pytest.raises(TaskFailed, match="BudgetExceeded"):
        tasks.start(run, budget=10).result(60)

    assert (len(tasks.provider.calls), effects) == (1, [])


def test_a_faulty_cost_function_pays_for_one_answer(tasks: Tasks) -> None:
    """Both the step and the SDK would retry."""

    def run() -> None:
        with durable_models(cost=lambda usage: usage.tokens):  # type: ignore[attr-defined]
            chat(tasks.url, "hello")

    with pytest.raises(TaskFailed, match="AttributeError"):
        tasks.start(run).result(60)

    assert len(tasks.provider.calls) == 1


@pytest.mark.long
@pytest.mark.parametrize("cause", ["limit", "429"])
def test_a_waiting_request_lends_its_slot_and_stops_the_timeout(
    client: Client, provider: LocalProvider, cause: str
) -> None:
    """The other task comes after the timeout. It needs a new thread, as well as the only slot."""
    pytest.importorskip("openai")
    tasks = Tasks(client, provider)
    effects.clear()
    asyncio.run(async_chat(tasks.url, "Import the SDK outside the task's timeout."))
    client.limits.set("model", rate="1/500s" if cause == "limit" else "100/s")

    def look_up(n: int) -> str:
        effects.append(f"look_up {n}")
        if cause == "429":
            provider.refuse_next = [HttpRefusal(429, headers={"retry-after": "500"})]
        return "found"

    def run() -> None:
        with durable_models(limits=["model"]):
            asyncio.run(async_chat(tasks.url, calls("look_up 1"), look_up))

    with InProcessWorker(client, support.agent, concurrency=1):
        handle = tasks.start(run, timeout=10)
        wait_until(lambda: effects)
        other = client.tasks.enqueue("other", {}, delay=11)

        assert other.result(60) == "done"
        assert (handle.describe().state, handle.describe().attempt, effects) == (
            "running",
            1,
            ["look_up 1"],
        )
        client.tasks.cancel(handle.id)
        wait_until(lambda: handle.describe().state == "cancelled")


@pytest.mark.long
def test_a_request_continues_after_its_wait_for_a_limit(tasks: Tasks) -> None:
    """An ordinary step would end its run for a wait this long, and the tool would run again."""
    tasks.client.limits.set("model", rate="1/3s")

    def run() -> str:
        with durable_models(limits=["model"]):
            return chat(tasks.url, calls("look_up 1"), look_up)

    assert (tasks.start(run).result(60), effects) == ("Done: found 1", ["look_up 1"])


@pytest.mark.parametrize("place", ["loop", "async", "429"])
def test_a_cancel_ends_a_request(tasks: Tasks, place: str) -> None:
    """The provider never answers, and the agent runs inside an `except` block of its framework."""
    tasks.provider.held_call = 1
    if place == "429":
        tasks.provider.refuse_next = [HttpRefusal(429, headers={"retry-after": "500"})]

    async def run_async() -> None:
        with durable_models():
            await async_chat(tasks.url, "hello")

    def run() -> None:
        with durable_models():
            try:
                asyncio.get_running_loop()
            except RuntimeError:
                with suppress(asyncio.CancelledError):
                    asyncio.run(async_chat(tasks.url, "hello"))
                chat(tasks.url, "This would be a clean-up step.")

    handle = tasks.start(run_async if place == "async" else run)
    wait_until(lambda: tasks.provider.calls or tasks.provider.refused)

    tasks.client.tasks.cancel(handle.id)

    wait_until(lambda: handle.describe().state == "cancelled")
    assert len(tasks.provider.calls) + len(tasks.provider.refused) == 1


@pytest.mark.parametrize("case", ["thread", "pool in thread", "another task's tenant"])
def test_a_plain_thread_is_refused_where_there_are_tenants(
    tasks: Tasks, case: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It could be working for another tenant, whose answers this task would store and emit."""
    if case == "another task's tenant":
        monkeypatch.setattr(current, "served_namespaces", {"as in a worker's process"})
        tasks.start(lambda: None, tenant="other").result(60)

    def ask() -> None:
        with suppress(Exception), openai_client(tasks.url, max_retries=0) as sdk:
            sdk.embeddings.create(model="m", input="a")

    def run() -> None:
        with durable_models(), ThreadPoolExecutor() as pool:
            in_thread((lambda: pool.submit(ask).result()) if case == "pool in thread" else ask)

    handle = tasks.start(run, tenant=None if case == "another task's tenant" else "acme")
    with pytest.raises(TaskFailed, match="Use a ThreadPoolExecutor"):
        handle.result(60)


def test_a_sync_request_on_an_event_loop_needs_no_permit_of_that_loop(tasks: Tasks) -> None:
    """The async request that holds the only permit cannot end while the loop is blocked."""
    tasks.client.limits.set("model", concurrency=1)
    tasks.provider.held_call = 1

    async def agents() -> list[str]:
        first = asyncio.create_task(async_chat(tasks.url, "async"))
        await asyncio.to_thread(wait_until, lambda: tasks.provider.calls)
        second = chat(tasks.url, "sync")
        tasks.provider.release.set()
        return [await first, second]

    def run() -> list[str]:
        with durable_models(limits=["model"]):
            return asyncio.run(agents())

    assert tasks.start(run).result(60) == ["async", "sync"]


def test_an_inner_block_keeps_the_options_of_the_outer_one(tasks: Tasks) -> None:
    """A library may open a block of its own."""
    tasks.client.limits.set("model", quota="100000/365days")

    def run() -> None:
        outer = durable_models(limits=["model"], cost=lambda _: 0.25, tokens=lambda _: 7)
        with outer, durable_models():
            chat(tasks.url, "hello")

    handle = tasks.start(run)
    handle.result(60)

    assert (tasks.client.limits.get("model").spent, tasks.log(handle)) == (7, "")
    assert tasks.spent(handle) == 0.25


def test_an_unrelated_error_after_a_failed_request_is_retried(tasks: Tasks) -> None:
    """The handler has dealt with the request's error."""
    tasks.provider.refuse_next = [HttpRefusal(400)]

    def run() -> None:
        with durable_models():
            with suppress(Exception):
                chat(tasks.url, "hello")
            if coordq.current_context().attempt == 1:
                raise ConnectionError

    tasks.start(run).result(60)


def test_a_durable_tool_cleans_up_after_a_cancel(tasks: Tasks) -> None:
    """A `finally` block has to work inside the block as it does outside."""
    tasks.provider.held_call = 1

    def run() -> None:
        with durable_models():
            try:
                asyncio.run(async_chat(tasks.url, "hello"))
            finally:
                mail(1)

    handle = tasks.start(run)
    wait_until(lambda: tasks.provider.calls)
    tasks.client.tasks.cancel(handle.id)

    wait_until(lambda: handle.describe().state == "cancelled")
    assert effects == ["mail 1"]


def test_the_block_works_in_unit_tests(provider: LocalProvider) -> None:
    """Both `FakeContext` and `InlineRunner` have event loops and threads of their own."""
    pytest.importorskip("openai")
    agent = coordq.Agent("unit")
    provider.refuse_next = [TOO_MANY]

    @agent.task
    def help_customer(ctx: coordq.SyncContext, message: str) -> str:
        with durable_models(emit=True):
            first = chat(provider.url, message, mail, refund)
            return first + asyncio.run(async_chat(provider.url, "!"))

    ctx = FakeContext(approval=coordq.Approval())
    assert help_customer(ctx, calls("refund 1")) == "".join(ctx.emitted) == "Done: refunded 1!"
    assert ctx.spent == sum(call.tokens for call in provider.calls)
    with pytest.raises(coordq.Suspended):
        help_customer(FakeContext(), calls("refund 1"))
    with InlineRunner():
        assert help_customer.delay(calls("mail 1")).result(60) == "Done: sent 1!"


@pytest.mark.parametrize(
    "options", [{"limits": "openai"}, {"exclude_mcp_tools": "browser"}, {"approval_timeout": "x"}]
)
def test_a_bad_option_is_rejected_outside_tasks_too(options: dict[str, Any]) -> None:
    """A developer first runs the agent as a script."""
    with pytest.raises(InvalidInput), durable_models(**options):
        pass
