"""The SDK's client against `coordq a2a`, with a worker behind it."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import pytest

pytest.importorskip("a2a")

import httpx
from a2a.client import ClientConfig, create_client
from a2a.helpers import get_artifact_text
from a2a.types import (
    CancelTaskRequest,
    GetExtendedAgentCardRequest,
    GetTaskRequest,
    ListTasksRequest,
    SubscribeToTaskRequest,
)
from a2a.utils import errors
from google.protobuf.json_format import MessageToDict

import coordq
from coordq.testing import InProcessWorker
from tests.interfaces.a2a.a2a_setup import (
    CALLERS,
    events,
    next_status,
    remote,
    request,
    send,
    server,
    state,
    token,
)
from tests.waiting import wait_until, wait_until_async

pytestmark = pytest.mark.integration

helper = coordq.Agent(
    "helper", role="aide", capabilities=["text"], interests="Small jobs.", persona="A secret."
)
GATES: defaultdict[str, threading.Event] = defaultdict(threading.Event)
RUNS: Counter[str] = Counter()


@helper.task(name="helper")
async def echo(ctx: coordq.Context, **arguments: Any) -> Any:
    return [arguments, ctx.headers["a2a-caller"], ctx.headers["a2a-context-id"]]


@helper.task
async def slow(ctx: coordq.Context, text: str) -> str:
    RUNS[text] += 1
    ctx.progress(1, 2, "halfway")
    await wait_until_async(GATES[text].is_set)
    return f"{text} done"


@helper.task
async def interview(ctx: coordq.Context) -> str:
    first = await ctx.wait_signal("a2a.input", key="Name?")
    second = (await ctx.wait_first(signals=["hang-up", "a2a.input"], timeout=3600)).value
    return f"{first['text']} {second['age']}"


@helper.task
async def deploy(ctx: coordq.Context) -> str:
    await ctx.wait_signal("paid")
    await ctx.wait_approval("deploy")
    return "deployed"


@helper.task
async def power(exponent: int) -> Any:
    if exponent < 0:
        raise coordq.Reject("Too small.")
    return {"value": 2**exponent + 1}


@helper.task
async def dictate(ctx: coordq.Context, text: str) -> str:
    async def draft() -> None:
        RUNS[text] += 1
        await ctx.emit(f"draft {RUNS[text]}")
        await wait_until_async(GATES[text].is_set)
        if RUNS[text] == 1:
            raise ConnectionError("The model hung up.")

    await ctx.emit("Title")
    await ctx.step("draft", draft)
    return "written"


@dataclass
class Fleet:
    client: coordq.Client
    redis: str
    options: tuple[str, ...]
    root: str

    @property
    def url(self) -> str:
        return f"{self.root}/agents/helper"


@pytest.fixture(scope="module")
def fleet(redis_url: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    """One server and one worker, on four shards."""
    url = f"{redis_url}?ns=a2a-{coordq.new_id()}&shards=4"
    tokens = tmp_path_factory.mktemp("a2a") / "tokens"
    tokens.write_text("\n".join(f"{line} {token(name)}" for name, line in CALLERS.items()))
    options = ("--token-file", str(tokens))
    with ExitStack() as stack:
        client = stack.enter_context(coordq.connect(url))
        stack.enter_context(InProcessWorker(client, helper, drain_timeout=0))
        process, root = stack.enter_context(server(url, *options))
        wait_until(client.agents.list, what="the agent is registered")
        yield Fleet(client, url, options, root)
    assert process.returncode == 0


def test_the_card_is_made_from_the_profile(fleet: Fleet) -> None:
    """Clients choose an agent by its card; a persona is a prompt, and stays private."""
    with httpx.Client(headers={"Authorization": f"Bearer {token('ada')}"}) as http:
        answer = http.get(f"{fleet.url}/.well-known/agent-card.json")
        assert http.get(f"{fleet.root}/.well-known/agent-card.json").json() == answer.json()
        assert http.get(fleet.root).json() == {"helper": f"{fleet.url}/"}
    card = answer.json()

    assert (card["name"], card["description"]) == ("helper", "Small jobs.")
    assert {one["id"] for one in card["skills"]} == set(helper.handlers)
    assert card["skills"][0]["tags"] == ["text"]
    assert card["securityRequirements"] == [{"schemes": {"token": {}}}]
    assert "secret" not in answer.text


async def test_parts_become_arguments_of_the_default_skill(fleet: Fleet) -> None:
    """A client that knows nothing about coordq names no skill."""
    sent = request("one", {"count": 3, "more": [None]}, "two", context_id="talk")
    async with remote(fleet.url, streaming=False) as agent:
        task = await send(agent, sent)
        short = await agent.get_task(GetTaskRequest(id=task.id, history_length=0))
    arguments = {"text": "one\ntwo", "count": 3, "more": [None]}

    assert state(task.status) == ("completed", "")
    assert MessageToDict(task.artifacts[0].parts[0].data) == [arguments, "ada", "talk"]
    assert [one.message_id for one in task.history] == [sent.message.message_id]
    assert (short.context_id, list(short.history)) == ("talk", [])
    stored = fleet.client.tasks.get(task.id)
    assert (stored.spec.role, stored.spec.capabilities) == ("aide", ("text",))
    assert type((stored.args or {})["count"]) is int


async def test_a_stream_continues_on_another_replica_after_a_kill(fleet: Fleet) -> None:
    """No server owns a task: it runs once, and any other one streams the rest."""
    sent = request("killed", skill="slow")
    with server(fleet.redis, *fleet.options) as (doomed, root):
        async with remote(f"{root}/agents/helper") as first, remote(fleet.url) as second:
            stream = first.send_message(sent)
            task_id = (await anext(stream)).task.id
            await next_status(stream, ("working", "halfway"))
            doomed.kill()
            with pytest.raises(errors.A2AError, match="Network"):
                await anext(stream)

            resumed = second.subscribe(SubscribeToTaskRequest(id=task_id))
            repeated = second.send_message(sent)
            for one in (resumed, repeated):
                task = (await anext(one)).task
                assert (task.id, state(task.status)) == (task_id, ("working", "halfway"))
            GATES["killed"].set()
            for one in (resumed, repeated):
                result, end = [event async for event in one]
                assert get_artifact_text(result.artifact_update.artifact) == "killed done"
                assert state(end.status_update.status) == ("completed", "")

    assert RUNS["killed"] == 1


async def test_racing_repeats_of_a_message_start_one_task(fleet: Fleet) -> None:
    """Clients retry; a repeat has the same caller, id and content."""
    sent = request("raced", skill="slow", message_id="same")
    async with remote(fleet.url, streaming=False, polling=True) as agent:
        tasks = await asyncio.gather(*(send(agent, sent) for _ in range(10)))
        different = await send(agent, request("other", message_id="same"))
    GATES["raced"].set()
    async with remote(fleet.url, "bob", streaming=False) as bob:
        others = await send(bob, sent)
    async with remote(fleet.url) as agent:
        fleet.client.tasks.result(tasks[0].id, timeout=60)
        late = await events(agent, sent)

    assert len({task.id for task in tasks}) == 1
    assert len({tasks[0].id, others.id, different.id}) == 3
    assert RUNS["raced"] == 2
    assert [one.WhichOneof("payload") for one in late] == [
        "task",
        "artifact_update",
        "status_update",
    ]


async def test_an_answer_reaches_one_question_of_one_task(fleet: Fleet) -> None:
    """A signal would wake the tasks of all callers, and a repeat would answer the next question."""
    async with remote(fleet.url, streaming=False) as ada, remote(fleet.url, "bob") as bob:
        mine = await send(ada, request({}, skill="interview"))
        others = (await events(bob, request({}, skill="interview")))[-1].status_update
        assert state(mine.status) == state(others.status) == ("input_required", "Name?")
        with pytest.raises(errors.InvalidParamsError, match="another contextId"):
            await send(ada, request("Ada", task_id=mine.id, context_id="other"))

        name = request("Ada", task_id=mine.id)
        for task in await asyncio.gather(*(send(ada, name) for _ in range(3))):
            assert state(task.status) == ("input_required", "The agent needs more input.")
        done = await send(ada, request({"age": 36}, task_id=mine.id))

        assert get_artifact_text(done.artifacts[0]) == "Ada 36"
        waiting = await bob.list_tasks(ListTasksRequest(status="TASK_STATE_INPUT_REQUIRED"))
        assert [state(one.status) for one in waiting.tasks] == [("input_required", "Name?")]
        with pytest.raises(errors.UnsupportedOperationError, match="has ended"):
            await send(ada, request("more", task_id=mine.id))


async def test_a_caller_can_neither_approve_nor_send_other_signals(fleet: Fleet) -> None:
    """Approvals are for people, and signals such as a payment come from the application."""
    async with remote(fleet.url, streaming=False, polling=True) as ada, remote(fleet.url) as hears:
        task = await send(ada, request({}, skill="deploy"))
        wait_until(lambda: fleet.client.tasks.get(task.id).state == "suspended")
        stream = hears.subscribe(SubscribeToTaskRequest(id=task.id))
        await next_status(stream, ("working", ""))
        with pytest.raises(errors.UnsupportedOperationError, match="does not wait for a message"):
            await send(ada, request("paid", task_id=task.id))

        fleet.client.tasks.signal("paid")
        text = "A person has to approve 'deploy'. A message cannot do that."
        await next_status(stream, ("input_required", text))
        with pytest.raises(errors.UnsupportedOperationError, match="only be given by a person"):
            await send(ada, request("yes", task_id=task.id))

        fleet.client.tasks.approve(task.id)
        assert state([one async for one in stream][-1].status_update.status) == ("completed", "")


async def test_only_its_caller_sees_and_cancels_a_task(fleet: Fleet) -> None:
    """To anybody else it looks as if it did not exist."""
    plain = fleet.client.tasks.enqueue("nobody").id
    async with remote(fleet.url) as ada, remote(fleet.url, "bob") as bob:
        stream = ada.send_message(request("private", skill="slow", context_id="private"))
        task_id = (await anext(stream)).task.id
        await next_status(stream, ("working", "halfway"))
        for attempt in (
            bob.get_task(GetTaskRequest(id=task_id)),
            bob.cancel_task(CancelTaskRequest(id=task_id)),
            anext(bob.subscribe(SubscribeToTaskRequest(id=task_id))),
            events(bob, request("mine", task_id=task_id)),
            ada.get_task(GetTaskRequest(id=plain)),
            ada.get_task(GetTaskRequest(id="v" * 22)),
        ):
            with pytest.raises(errors.TaskNotFoundError, match="There is no task"):
                await attempt
        assert (await bob.list_tasks(ListTasksRequest(context_id="private"))).total_size == 0
        async with remote(fleet.url, "ada-reads") as reader:
            assert (await reader.list_tasks(ListTasksRequest(context_id="private"))).total_size == 1

        await ada.cancel_task(CancelTaskRequest(id=task_id))

        assert state([one async for one in stream][-1].status_update.status)[0] == "canceled"
        with pytest.raises(errors.TaskNotCancelableError):
            await ada.cancel_task(CancelTaskRequest(id=task_id))
        with pytest.raises(errors.UnsupportedOperationError, match="GetTask"):
            await anext(ada.subscribe(SubscribeToTaskRequest(id=task_id)))


async def test_outcomes_arrive_unchanged_and_without_tracebacks(fleet: Fleet) -> None:
    """A data part would round a large integer; a traceback would show the agent's code."""
    async with remote(fleet.url, streaming=False) as agent:
        sent = ({"exponent": 60}, {"exponent": -1})
        large, failed = await asyncio.gather(
            *(send(agent, request(one, skill="power")) for one in sent)
        )
        with pytest.raises(errors.InvalidParamsError, match="It takes: exponent"):
            await send(agent, request("text", skill="power"))

    assert get_artifact_text(large.artifacts[0]) == f'{{"value": {2**60 + 1}}}'
    assert state(failed.status) == ("failed", "Too small.")
    assert __file__ not in str(failed)


def test_a_client_of_protocol_0_3_is_served(fleet: Fleet) -> None:
    """Many frameworks still send it, without a version header."""
    parts = [{"kind": "text", "text": "old"}]
    params = {"message": {"messageId": "old", "role": "user", "parts": parts}}
    body = {"jsonrpc": "2.0", "id": 1, "method": "message/send", "params": params}
    GATES["old"].set()
    params["message"]["metadata"] = {"skill": "slow"}  # type: ignore[assignment]
    headers = {"Authorization": f"Bearer {token('ada')}"}

    task = httpx.post(fleet.url, json=body, headers=headers, timeout=60).json()["result"]

    assert task["status"]["state"] == "completed"
    assert task["artifacts"][0]["parts"] == [{"kind": "text", "text": "old done"}]


@pytest.mark.long
async def test_a_request_that_waits_is_told_when_the_server_stops(redis_url: str) -> None:
    """Each deployment does this, and a caller does not repeat a message after HTTP 500."""
    url = f"{redis_url}?ns=stop-{coordq.new_id()}"
    message = {"messageId": "m", "role": "ROLE_USER", "parts": [{"text": "x"}]}
    body = {"jsonrpc": "2.0", "id": 1, "method": "SendMessage", "params": {"message": message}}
    with coordq.connect(url) as client, server(url) as (process, root):
        client.agents.register("idle")
        headers = {"A2A-Version": "1.0", "Authorization": f"Bearer {token('anybody')}"}
        async with httpx.AsyncClient(headers=headers, timeout=60) as http:
            waiting = asyncio.ensure_future(http.post(f"{root}/agents/idle", json=body))
            assert await asyncio.to_thread(client.tasks.claim, me="idle", wait=60)
            process.terminate()
            response = await waiting
    assert (response.status_code, "server-stopped" in response.text) == (503, True)


async def test_output_is_streamed_and_replaced_after_a_retry(fleet: Fleet) -> None:
    """The task goes on only when the caller has its first chunks, so these cannot come last."""
    artifacts: dict[str, list[str]] = {}
    async with remote(fleet.url) as agent:
        async for event in agent.send_message(request("letter", skill="dictate")):
            if not event.HasField("artifact_update"):
                continue
            assert "result" not in artifacts
            update = event.artifact_update
            name = update.artifact.name
            texts = [part.text for part in update.artifact.parts if part.text]
            artifacts[name] = artifacts[name] + texts if update.append else texts
            if "draft 1" in texts:
                GATES["letter"].set()

    assert artifacts == {"output": ["Title", "draft 2"], "result": ["written"]}


@pytest.mark.long
async def test_a_client_with_default_timeouts_waits_for_a_slow_task(fleet: Fleet) -> None:
    """It gives up after five seconds of silence, and one call of a model often takes longer."""
    with server(fleet.redis) as (_, root):
        http = httpx.AsyncClient(headers={"Authorization": f"Bearer {token('anybody')}"})
        config = ClientConfig(httpx_client=http)
        async with http, await create_client(f"{root}/agents/helper/", config) as agent:
            asyncio.get_running_loop().call_later(8, GATES["essay"].set)

            assert "essay done" in str(await events(agent, request("essay", skill="slow")))


async def test_a_card_without_a_token_only_says_how_to_log_in(fleet: Fleet) -> None:
    """Clients read the card to learn that they need a token; strangers must learn no more."""
    path = ".well-known/agent-card.json"
    async with httpx.AsyncClient(base_url=fleet.root) as http, remote(fleet.url) as agent:
        real, invented = [await http.get(f"/agents/{name}/{path}") for name in ("helper", "nobody")]
        refused = [
            await http.get(f"/{path}"),
            await http.get(real.url, headers={"Authorization": "Bearer wrong"}),
            await http.post(real.url),
        ]
        extended = await agent.get_extended_agent_card(GetExtendedAgentCardRequest())

    assert real.json()["securityRequirements"] == [{"schemes": {"token": {}}}]
    assert real.text == invented.text.replace("nobody", "helper")
    assert {answer.status_code for answer in refused} == {401}
    assert {skill.id for skill in extended.skills} == set(helper.handlers)


async def test_text_beside_data_does_not_fail_a_task_that_takes_none(fleet: Fleet) -> None:
    """Models add a polite sentence to their arguments."""
    async with remote(fleet.url, streaming=False) as agent:
        task = await send(agent, request("Please compute:", {"exponent": 3}, skill="power"))

    assert state(task.status) == ("completed", "")
    assert task.metadata["ignored"] == "text"
