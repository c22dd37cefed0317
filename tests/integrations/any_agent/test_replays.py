"""A replay gives each request its own answer and each tool its own result, or stops."""

from __future__ import annotations

import asyncio
import secrets
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import coordq
from coordq.errors import Refused, TaskFailed
from coordq.integrations.any_agent import durable_models, durable_tool
from coordq.testing import check_replay
from tests.integrations.any_agent import support
from tests.integrations.any_agent.sdk_agents import async_chat, chat, openai_client, responses
from tests.integrations.any_agent.support import (
    Tasks,
    calls,
    effects,
    mail,
    news,
    refund,
)
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


def stop_once() -> None:
    """Fails the first attempt. Unlike a wait, that adds no entry that the replay has to reach."""
    if coordq.current_context().attempt == 1:
        raise coordq.Retry(after=0)


def is_replay() -> bool:
    return coordq.current_context().attempt > 1


def test_parallel_requests_get_their_own_answers_in_any_order(tasks: Tasks) -> None:
    """Two of them are equal, and two differ only in their system prompts."""
    requests = [("a", "Help."), ("b", "Help."), ("b", "Help."), ("c", "One."), ("c", "Two.")]

    def ask(request: tuple[str, str]) -> str:
        prompt, system = request
        messages = [{"role": "system", "content": system}, {"role": "user", "content": prompt}]
        with openai_client(tasks.url) as sdk:
            return f"{request} {sdk.chat.completions.create(model='m', messages=messages).id}"

    def run() -> None:
        with durable_models(), ThreadPoolExecutor(5) as pool:
            answers = pool.map(ask, reversed(requests) if is_replay() else requests)
            effects.append(str(sorted(answers)))
        stop_once()

    tasks.start(run).result(60)

    first, second = effects
    assert (first, len(tasks.provider.calls)) == (second, 5)


def test_a_timestamp_in_the_system_prompt_keeps_the_answers(tasks: Tasks) -> None:
    """Several frameworks add one, and a deploy may change the instructions."""

    def run() -> str:
        with durable_models():
            prompt = calls("mail 1", "refund 2")
            return chat(tasks.url, prompt, mail, refund, system=secrets.token_hex(4))

    handle = tasks.start(run)
    tasks.approve(handle)

    assert handle.result(60) == "Done: sent 1, refunded 2"
    assert (effects, len(tasks.provider.calls)) == (["mail 1", "refund 2"], 3)
    assert tasks.log(handle).count("the instructions, tools or settings") == 1


def tool_turns(call_id: str, order: int) -> list[Any]:
    """Returns Anthropic's form, in which an `id` is either the call's or the application's."""
    call = {"type": "tool_use", "id": call_id, "name": "get", "input": {"name": "a", "id": order}}
    return [{"role": "assistant", "content": [call]}, {"role": "user", "content": "go"}]


def user(text: str) -> dict[str, str]:
    return {"role": "user", "content": text}


def late_system(text: str) -> list[Any]:
    return [user("a"), {"role": "assistant", "content": "b"}, {"role": "system", "content": text}]


CHANGES: dict[str, tuple[bool, str, Any, Any]] = {
    "call ID": (True, "responses", {"input": tool_turns("x", 1)}, {"input": tool_turns("y", 1)}),
    "model": (True, "responses", {"model": "old"}, {"model": "new"}),
    "argument": (False, "responses", {"input": tool_turns("x", 1)}, {"input": tool_turns("x", 2)}),
    "reference": (False, "responses", {"previous_response_id": "a"}, {"previous_response_id": "b"}),
    "item": (
        False,
        "responses",
        {"input": [{"type": "item_reference", "id": "a"}]},
        {"input": [{"type": "item_reference", "id": "b"}]},
    ),
    "late system": (False, "responses", {"input": late_system("x")}, {"input": late_system("y")}),
    "stream": (False, "responses", {}, {"stream": True}),
    "embedding model": (False, "embeddings", {"model": "old"}, {"model": "new"}),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_stored_answer_goes_only_to_the_same_conversation(tasks: Tasks, change: str) -> None:
    """Any other request is sent, with a warning, since no tool has acted on the old answer."""
    is_same, api, before, after = CHANGES[change]

    def run() -> None:
        with durable_models(), openai_client(tasks.url) as sdk:
            request = {"model": "m", "input": "a"} | (after if is_replay() else before)
            answer = getattr(sdk, api).create(**request)
            if request.get("stream"):
                answer.close()
        stop_once()

    handle = tasks.start(run)
    handle.result(60)

    assert len(tasks.provider.calls) == (1 if is_same else 2)
    assert ("The model was asked again" in tasks.log(handle)) is not is_same


@pytest.mark.long
def test_an_answer_is_not_lent_if_its_conversation_had_other_instructions_too(tasks: Tasks) -> None:
    """One of two parallel reviewers had answered, and the other one comes first in the replay."""
    tasks.provider.held_call = 1

    async def run() -> None:
        with durable_models():
            if is_replay():
                await async_chat(tasks.url, "text", system="Check the style.")
                return
            style = asyncio.create_task(async_chat(tasks.url, "text", system="Check the style."))
            await asyncio.to_thread(wait_until, lambda: tasks.provider.calls)
            await async_chat(tasks.url, "text", system="Check the facts.")
            style.cancel()
            await asyncio.wait([style])
        stop_once()

    tasks.start(run).result(60)

    assert len(tasks.provider.calls) == 3


def test_a_task_fails_if_an_answer_was_lent_to_the_wrong_request(tasks: Tasks) -> None:
    """The data is in the system prompt, and the replay goes through it in another order."""

    def run() -> None:
        with durable_models():
            for document in ["second", "first"] if is_replay() else ["first"]:
                chat(tasks.url, "Sum it up.", system=document)
        stop_once()

    with pytest.raises(TaskFailed, match="put the data into the user's message"):
        tasks.start(run).result(60)


# The next agents run their tools in the handler's thread. Otherwise a replay would wait up to a
# minute for the missing call, as long as any thread that other tests have left behind looks busy.


def test_a_changed_tool_result_holds_a_task_that_has_had_an_effect(tasks: Tasks) -> None:
    """The usual advice, a rollback, would not help. `resume` keeps the result of an equal call."""

    def run() -> str:
        with durable_models():
            answer = responses(tasks.url, calls("news 1", "mail 2"), news, mail)
        stop_once()
        return answer

    handle = tasks.start(run)

    message = tasks.held_message(handle)
    assert "Most likely a tool without @durable_tool (news) has returned another result" in message
    assert f"`coordq resume {handle.id}`" in message
    assert "although they have already run: mail[" in message
    assert "It ends: {'type': 'function_call_output'" in tasks.log(handle)
    with pytest.raises(Refused, match="does not match its journal"):
        check_replay(tasks.client.tasks.journal(handle.id), support.agent)
    assert (effects, len(tasks.provider.calls)) == (["mail 2"], 3)
    tasks.client.tasks.resume(handle.id)
    assert handle.result(60).endswith("sent 2")
    assert effects == ["mail 2"]


@pytest.mark.long
@pytest.mark.parametrize("has_event_loop", [False, True])
def test_a_task_is_held_if_its_tools_run_in_parallel(tasks: Tasks, *, has_event_loop: bool) -> None:
    """The replay first gives the other threads and asyncio tasks time to make the missing call."""
    prompt = calls("news 1", "mail 2")

    def run() -> None:
        with durable_models():
            if has_event_loop:
                asyncio.run(async_chat(tasks.url, prompt, news, mail))
            else:
                chat(tasks.url, prompt, news, mail)
        stop_once()

    assert "already run: mail[" in tasks.held_message(tasks.start(run))
    assert effects == ["mail 2"]


def test_an_interrupted_tool_holds_a_task_that_takes_another_path(tasks: Tasks) -> None:
    """Its effect may have happened, although it has no result."""

    @durable_tool
    def mail(n: int) -> str:
        raise asyncio.CancelledError

    def run() -> None:
        with durable_models():
            try:
                responses(tasks.url, calls("news 1", "mail 0"), news, mail)
            except asyncio.CancelledError:
                raise coordq.Retry(after=0) from None

    assert "already run: mail[" in tasks.held_message(tasks.start(run))


def test_an_except_block_of_the_framework_changes_nothing(tasks: Tasks) -> None:
    """Steps in an `except` block would be optional clean-up, so the mail could be sent twice."""

    def run() -> None:
        with durable_models():
            try:
                asyncio.get_running_loop()
            except RuntimeError:
                responses(tasks.url, calls("news 1", "mail 2"), news, mail)
        stop_once()

    assert "already run: mail[" in tasks.held_message(tasks.start(run))


@pytest.mark.parametrize("has_news", [False, True])
def test_an_agent_inside_a_step_repeats_no_durable_tool(tasks: Tasks, *, has_news: bool) -> None:
    """The replay does not check the calls inside a step, so the block has to."""

    def agent() -> str:
        turns = ["news 1", "mail 2"] if has_news else ["mail 2"]
        answer = chat(tasks.url, calls(*turns), news, mail)
        stop_once()
        return answer

    def run() -> Any:
        with durable_models():
            return coordq.current_context().step("agent", agent)

    handle = tasks.start(run)

    if has_news:
        with pytest.raises(TaskFailed, match="has called the tool 'mail") as failure:
            handle.result(60)
        assert effects == ["mail 2"]
        step = str(failure.value).split("--from '")[1].split("'")[0]
        tasks.client.tasks.retry(handle.id, from_step=step)
        wait_until(lambda: len(effects) == 2)
    else:
        assert (handle.result(60), effects) == ("Done: sent 2", ["mail 2"])
        assert len(tasks.provider.calls) == 2


@pytest.mark.parametrize("in_steps", [False, True])
def test_equal_calls_for_different_customers_need_a_step_each(
    tasks: Tasks, *, in_steps: bool
) -> None:
    """Their keys are equal, so a replay could give one customer the other's balance."""

    async def serve(customer: str) -> str:
        @durable_tool
        async def balance(n: int) -> str:
            return customer

        return await async_chat(tasks.url, calls("balance 0"), balance, system=customer)

    async def run() -> Any:
        ctx = coordq.current_context()
        with durable_models():
            runs = [ctx.step(name, serve, name) if in_steps else serve(name) for name in "ab"]
            return await asyncio.gather(*runs)

    handle = tasks.start(run)

    if in_steps:
        assert handle.result(60) == ["Done: a", "Done: b"]
    else:
        with pytest.raises(TaskFailed, match="Run each agent in a step"):
            handle.result(60)


def test_check_replay_sends_no_request(tasks: Tasks) -> None:
    """It follows the stored answers as far as the approval for which the task waits."""

    def run() -> str:
        with durable_models():
            return asyncio.run(async_chat(tasks.url, calls("mail 1", "refund 2"), mail, refund))

    handle = tasks.start(run)
    tasks.next_approval(handle)

    check_replay(tasks.client.tasks.journal(handle.id), support.agent)

    assert (effects, len(tasks.provider.calls)) == (["mail 1"], 2)
