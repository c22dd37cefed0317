"""What the A2A server does and refuses, in the JSON that it exchanges with the SDK."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable
from contextlib import suppress
from typing import Any
from uuid import uuid4

import pytest

from coordq import Agent, AsyncClient, Context, connect, connect_async, errors, new_id
from coordq.interfaces.a2a.calls import Owner
from coordq.interfaces.a2a.model import A2AFailure, A2AObject, failure_for
from coordq.interfaces.a2a.operations import AgentOperations, ServedAgents
from coordq.interfaces.policy.tokens import LOCAL_CALLER, Caller
from coordq.testing import InProcessWorker, run_burst
from coordq.work.tasks.calls.finish import TaskOutcome, finish
from tests.waiting import wait_until_async

ADA = Caller("ada", can_write=True)
office = Agent("office", role="clerk", capabilities=["sums"], interests="Bookkeeping.")


@office.task(queue="math")
async def add(a: int) -> int:
    """Adds one."""
    return a + 1


async def talk(ctx: Context, text: str = "") -> Any:
    await ctx.emit(text)
    answer = await ctx.wait_signal("a2a.input")
    await ctx.emit(answer)
    return answer


office.task(name="office")(talk)


@office.task
async def anything(**arguments: Any) -> None: ...


@office.task(unique="index")
async def refresh() -> None: ...


@office.task(unique="draft", on_duplicate="replace")
async def redraft() -> None: ...


@office.task(limits=["account:{account}"])
async def book(account: int) -> None: ...


@office.task(limits=["gpu", "unknown"])
async def render() -> None: ...


def declare(url: str) -> str:
    with connect(url) as client:
        client.limits.set("account", ordered=True)
        client.limits.set("gpu", concurrency=1)
        run_burst(client, office)
        client.agents.register("coder", role="developer", capabilities=["python"], ttl=600)
        client.agents.register("filer", tasks=["file", "sort", "coordq.expand"], ttl=600)
        client.agents.register("gone")
        client.agents.unregister("gone")
    return url


@pytest.fixture(scope="module")
def fleet(redis_url: str) -> str:
    """The URL of a namespace with these agents. Tests keep apart by the names of their callers."""
    return declare(f"{redis_url}?ns=a2a-{new_id()}")


@pytest.fixture
def me() -> Caller:
    """A caller without tasks."""
    return Caller(f"caller-{new_id()}", can_write=True)


def at(
    client: AsyncClient, agent: str, caller: Caller, method: str = "SendMessage"
) -> AgentOperations:
    return AgentOperations(Owner(agent, ServedAgents(client, None).policy(caller)), method, "inbox")


def sending(*parts: Any, skill: Any = None, **fields: Any) -> A2AObject:
    """A request that does not wait, with a text part for each text and else a data part."""
    made = [{"text" if isinstance(part, str) else "data": part} for part in parts] or [{"data": {}}]
    metadata = {} if skill is None else {"metadata": {"skill": skill}}
    message = {"messageId": uuid4().hex, "parts": made, **metadata, **fields}
    return {"message": message, "configuration": {"returnImmediately": True}}


async def refusal(operation: Awaitable[object]) -> str:
    """The kind and the message of the error that the caller gets, or "" for none."""
    try:
        await operation
    except (A2AFailure, errors.CoordqError) as error:
        failure = failure_for(error, "agent")
        return f"{failure.kind}: {failure}"
    return ""


def state(task: A2AObject) -> str:
    return str(task["status"]["state"]).removeprefix("TASK_STATE_").lower()


def summary(event: A2AObject) -> Any:
    """The state of an event, or the name and the values of its artifact."""
    ((kind, content),) = event.items()
    if kind != "artifactUpdate":
        return state(content)
    artifact = content["artifact"]
    return [artifact["name"], *(value for part in artifact["parts"] for value in part.values())]


async def summaries(events: AsyncIterator[A2AObject]) -> list[Any]:
    return [summary(event) async for event in events]


@pytest.mark.integration
async def test_a_caller_sees_only_the_served_agents_whose_tasks_it_may_use(fleet: str) -> None:
    """An operator can keep an agent, and its name, from callers."""
    narrow = Caller("ada", can_write=False, tasks=["add", "coder"])
    cases: list[tuple[set[str] | None, Caller, list[str]]] = [
        (None, ADA, ["coder", "filer", "gone", "office"]),
        (None, narrow, ["coder", "office"]),
        ({"office", "filer", "absent"}, ADA, ["filer", "office"]),
        ({"office", "filer"}, narrow, ["office"]),
    ]
    async with connect_async(fleet) as client:
        for names, caller, expected in cases:
            served = ServedAgents(client, names)
            cards = []
            for name in (None, "absent", "coder", "filer", "gone", "office"):
                with suppress(errors.AgentNotFound):
                    cards.append((await served.card(caller, name, str))["name"])
            assert sorted(await served.visible_to(caller)) == expected
            assert cards == (expected * 2 if len(expected) == 1 else expected)
        assert ServedAgents(client, {"office"}).policy(ADA).named_agents == {"office"}


async def test_a_card_has_the_skills_that_its_reader_may_use(fleet: str) -> None:
    """Without a token it has none, and does not say whether the agent exists."""

    async def card(caller: object, name: str | None) -> A2AObject:
        return await ServedAgents(client, None).card(caller, name, "/{}".format)

    def skills(shown: A2AObject) -> list[tuple[str, ...]]:
        return [(skill["id"], *skill["tags"]) for skill in shown["skills"]]

    narrow = Caller("ada", can_write=False, tasks=["add"])
    async with connect_async(fleet) as client:
        own, filer = await card(narrow, "office"), await card(LOCAL_CALLER, "filer")
        public = await card(None, "absent")
        assert skills(await card(ADA, "coder")) == [("coder", "python")]
        assert skills(await card(ADA, "gone")) == []
        assert (await card(ADA, "coder"))["description"] == "developer"
        assert await at(client, "office", narrow, "GetTask").extended_card("/office") == own
        assert "no extended" in await refusal(at(client, "office", LOCAL_CALLER).extended_card(""))
        for caller, name in [(None, None), ("ada", "office")]:
            with pytest.raises(PermissionError):
                await card(caller, name)

    assert (own["description"], skills(own)) == ("Bookkeeping.", [("add", "sums")])
    assert re.match(r"(?s)Adds one.*Schema of the arguments", own["skills"][0]["description"])
    assert filer["description"] == "The agent filer."
    assert skills(filer) == [("file", "file"), ("sort", "sort")]
    assert filer["skills"][0]["description"].startswith("Runs the task file.")
    assert skills(public) == [("unlisted", "absent")]
    assert ["securitySchemes" in one for one in (own, filer, public)] == [True, False, True]


async def test_only_a_writer_sends_and_cancels(fleet: str) -> None:
    """A token that reads can still follow the tasks of its name."""
    async with connect_async(fleet) as client:
        reader = Caller("ada", can_write=False)
        at(client, "office", reader, "SubscribeToTask")
        for method in ("SendMessage", "CancelTask"):
            with pytest.raises(errors.Refused, match="scope write"):
                at(client, "office", reader, method)


async def test_a_bad_message_is_explained_and_starts_nothing(fleet: str, me: Caller) -> None:
    """Strangers write these requests, and must be able to correct them."""
    push: A2AObject = {"configuration": {"taskPushNotificationConfig": {}}}
    cases = [
        ("filer", sending(), r"InvalidParams.*no default skill\. .*It has: file, sort"),
        ("filer", sending(skill="fiel"), "InvalidParams.*no skill 'fiel'.*mean 'file'"),
        ("filer", sending(skill={}), "InvalidParams.*no skill {}"),
        ("filer", sending(skill="coordq.expand"), "InvalidParams.*no skill"),
        ("gone", sending(), "InvalidParams.*'gone' is offline"),
        ("offise", sending(), "InvalidRequest.*no agent at /agents/agent"),
        ("coder", sending(parts=[{"url": "https://example.com"}]), "ContentTypeNotSupported"),
        ("coder", sending([["a", 1]]), "InvalidParams.*object of arguments"),
        ("coder", sending({"id": [2.0**53]}), "InvalidParams.*as text"),
        ("coder", sending("a", {"text": "b"}), "InvalidParams.*in two parts"),
        ("coder", sending(contextId="x" * 201), "InvalidParams.*200 characters"),
        ("coder", sending(messageId="x" * 201), "InvalidParams.*200 characters"),
        ("coder", sending("x" * 2**20), "InvalidParams.*payload-too-large"),
        ("coder", sending() | push, "PushNotificationNotSupported"),
        ("coder", sending(taskId=new_id()), "TaskNotFound"),
        ("office", sending({"a": "one"}, skill="add"), "InvalidParams.*invalid-arguments"),
        ("office", sending("hello", skill="refresh"), "InvalidParams.*invalid-arguments"),
        ("office", sending(skill="redraft"), "InvalidParams.*could replace"),
    ]
    async with connect_async(fleet) as client:
        before = len(await client.tasks.list(limit=1000))
        for agent, request, expected in cases:
            assert re.match(expected, await refusal(at(client, agent, me).send(request)))
        assert len(await client.tasks.list(limit=1000)) == before


async def test_a_message_becomes_a_task_that_only_its_agent_takes(fleet: str, me: Caller) -> None:
    """An outside agent is addressed by name, since others can give themselves its profile."""
    async with connect_async(fleet) as client:
        shown = [
            await at(client, agent, me).send(request)
            for agent, request in [
                ("office", sending("Please", {"a": 1.0}, skill="add", contextId="c" * 200)),
                ("office", sending("one", {}, "two")),
                ("coder", sending("Please", {"a": 1.5})),
                ("filer", sending() | {"metadata": {"skill": "sort"}}),
            ]
        ]
        added, talked, coded, filed = [await client.tasks.get(one["id"]) for one in shown]
        assert (
            await client.tasks.claim(me="twin", capabilities=["python"], queues=["inbox"]) is None
        )
        for task in (added, talked, coded, filed):
            await client.tasks.cancel(task.id)
        kept = await at(client, "office", me).send(sending("Please", {}, skill="anything"))
        assert kept["metadata"] == {"skill": "anything"}

    assert (added.args, added.queue, added.spec.role) == ({"a": 1}, "math", "clerk")
    assert (talked.args, talked.queue) == ({"text": "one\ntwo"}, "inbox")
    assert talked.spec.capabilities == ("sums",)
    assert (coded.name, coded.args, filed.name) == ("coder", {"text": "Please", "a": 1.5}, "sort")
    assert shown[0]["metadata"] == {"skill": "add", "ignored": "text"}
    assert [one["contextId"] for one in shown[:2]] == ["c" * 200, talked.id]
    assert [one["history"][0]["parts"] for one in shown] == [
        [{"data": {"a": 1}}],
        [{"text": "one\ntwo"}],
        [{"text": "Please"}, {"data": {"a": 1.5}}],
        [{"data": {}}],
    ]


async def test_a_repeated_message_starts_one_task_on_any_server(fleet: str, me: Caller) -> None:
    """With other content, or from a tenant's caller of the same name, it is another message."""
    request = sending("hello", skill="file", messageId="one")
    others = [
        (me, sending("hello!", skill="file", messageId="one")),
        (me, sending("hello", skill="file", messageId="one", contextId="other")),
        (Caller(me.name, can_write=True, tenant="acme"), request),
    ]
    async with connect_async(fleet) as one, connect_async(fleet) as two:
        sent = await asyncio.gather(*(at(own, "filer", me).send(request) for own in (one, two) * 2))
        assert len({task["id"] for task in sent}) == 1
        sent += [await at(one, "filer", caller).send(other) for caller, other in others]

    assert len({task["id"] for task in sent}) == 4


async def test_only_its_caller_reads_and_cancels_a_task(fleet: str, me: Caller) -> None:
    """To all others it looks like one that does not exist."""
    strangers = [
        ("filer", ADA),
        ("coder", me),
        ("filer", Caller(me.name, can_write=True, tenant="acme")),
        ("filer", Caller(me.name, can_write=True, tasks=["sort"])),
    ]
    async with connect_async(fleet) as client:
        own = at(client, "filer", me)
        task_id = (await own.send(sending(skill="file")))["id"]
        for agent, caller in strangers:
            other = at(client, agent, caller)
            for attempt in (other.get(task_id), other.cancel(task_id)):
                assert (await refusal(attempt)).startswith("TaskNotFound")
            page, _ = await other.list_page({}, 10, since_ms=0, after=None)
            assert page["totalSize"] == 0

        assert state(await own.get(task_id)) == "submitted"
        assert state(await own.cancel(task_id)) == "canceled"
        assert (await refusal(own.cancel(task_id))).startswith("TaskNotCancelable")
        assert "Read it with GetTask" in await refusal(anext(own.stream({"id": task_id})))
        assert "has ended" in await refusal(own.send(sending(taskId=task_id)))


async def test_a_cancel_that_loses_against_the_end_says_so(
    url: str, me: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The protocol has an error for a task that can no longer be cancelled."""
    monkeypatch.setattr("coordq.interfaces.a2a.operations.CANCEL_WAIT_S", 60)
    async with connect_async(url) as client:
        await client.agents.register("coder", ttl=600)
        own = at(client, "coder", me)
        task_id = (await own.send(sending()))["id"]
        claim = await client.tasks.claim(me="coder", queues=["inbox"], lease=600)
        assert claim
        assert "does not wait" in await refusal(own.send(sending(taskId=task_id)))
        cancel = asyncio.ensure_future(refusal(own.cancel(task_id)))

        async def is_being_cancelled() -> bool:
            return "being cancelled" in str(await own.get(task_id))

        await wait_until_async(is_being_cancelled)
        done = TaskOutcome("succeeded", task_id, claim.fence, b"1")
        await client.engine.run(finish(0, [done]))

        assert (await cancel).startswith("TaskNotCancelable")


async def test_lists_are_filtered_sorted_and_paged(fleet: str, me: Caller) -> None:
    """The most recently changed task comes first, and results come only on request."""

    async def listed(size: int = 3, since_ms: int = 0, after: Any = None, **filters: Any) -> Any:
        page, last = await own.list_page(filters, size, since_ms=since_ms, after=after)
        return [task["id"] for task in page["tasks"]], page["totalSize"], last

    async with connect_async(fleet) as client:
        own = at(client, "office", me)
        requests = [sending({"a": 1}, skill="add"), sending(contextId="c"), sending(contextId="c")]
        done, *waiting = [(await own.send(request))["id"] for request in requests]
        claim = await client.tasks.claim(done, me="office")
        await client.engine.run(finish(0, [TaskOutcome("succeeded", done, claim.fence, b"2")]))
        since = {one: (await client.tasks.get(one)).since_ms for one in (done, *waiting)}
        order = sorted(since, key=lambda one: (since[one], one), reverse=True)

        first, total, after = await listed(2)
        assert (first, total) == (order[:2], 3)
        assert await listed(2, after=after) == (order[2:], 3, None)
        assert await listed(since_ms=min(since.values())) == (order, 3, None)
        assert (await listed(status="TASK_STATE_COMPLETED"))[0] == [done]
        assert set((await listed(contextId="c"))[0]) == set(waiting)
        assert (await listed(contextId=done, since_ms=since[done]))[0] == [done]
        assert (await listed(since_ms=since[done] + 1))[0] == []
        for request in ({}, {"includeArtifacts": True}):
            page, _ = await own.list_page(request, 3, since_ms=0, after=None)
            assert ("artifacts" in str(page)) == bool(request)
        for task_id in waiting:
            await client.tasks.cancel(task_id)


async def test_a_task_asks_its_caller_and_continues_on_another_server(url: str, me: Caller) -> None:
    """A message's stream ends at a question, but a subscription goes on until the result."""
    office_alone = Agent("office", role="clerk", capabilities=["sums"])
    twin = Agent("twin", role="clerk", capabilities=["sums"])
    stranger = Agent("stranger", role="other")
    for other in (office_alone, twin, stranger):
        other.task(name="office")(talk)
    async with (
        connect_async(url) as one,
        connect_async(url) as two,
        InProcessWorker(one, office_alone, twin, stranger, queues=["inbox"]),
    ):

        async def have_registered() -> bool:
            names = [agent.name for agent in await one.agents.list()]
            return len([name for name in names if await one.catalog.list(agent=name)]) == 3

        await wait_until_async(have_registered)
        first, second = at(one, "office", me), at(two, "office", me)
        events = [event async for event in first.stream(sending("hi", contextId="c"))]
        task_id = events[0]["task"]["id"]
        following = second.stream({"id": task_id})
        assert summary(await anext(following)) == "input_required"
        assert summary(await anext(following)) == ["output", "hi"]
        wrong = sending("no", taskId=task_id, contextId="other")
        assert "another contextId" in await refusal(second.send(wrong))
        answer = {"message": sending({"n": 1}, taskId=task_id, contextId="c")["message"]}
        ended = await second.send(answer)
        rest = await summaries(following)
        assert await first.send(answer) == ended

    assert summary(events[-1]) == "input_required"
    assert "artifacts" not in events[0]["task"]
    assert (state(ended), ended["artifacts"][0]["parts"]) == ("completed", [{"data": {"n": 1}}])
    assert rest[-3:] == [["output", ""], ["result", {"n": 1}], "completed"]
    assert "input_required" not in rest
    async with connect_async(url) as client:
        assert {task.spec.assignee for task in await client.tasks.list()} == {"office"}


@pytest.mark.integration
async def test_skills_that_need_a_certain_shard_are_refused_on_several(
    fleet: str, sharded_url: str, me: Caller
) -> None:
    """The agent and the caller choose the shard, so they would work for only some callers."""
    calls = {"book": {"account": 7}, "refresh": {}, "render": {}}
    refused = []
    for url in (fleet, declare(sharded_url)):
        async with connect_async(url) as client:
            for skill, data in calls.items():
                text = await refusal(at(client, "office", me).send(sending(data, skill=skill)))
                refused.append("cannot be called over A2A" in text if text else None)
            assert state(await at(client, "coder", me).send(sending())) == "submitted"
    async with connect_async(fleet) as client:
        duplicate = await refusal(at(client, "office", ADA).send(sending(skill="refresh")))

    assert refused == [None, None, None, True, True, None]
    assert "duplicate" in duplicate


async def test_a_damaged_key_harms_only_its_own_message(url: str, me: Caller) -> None:
    """The list of its caller goes on working."""
    request = sending()
    async with connect_async(url) as client:
        await client.agents.register("coder", ttl=600)
        own = at(client, "coder", me)
        await own.send(request)
        for key in await client.engine.execute(0, "KEYS", f"*{client.namespace}*a2a:*"):
            command = ("SET", key) if b"a2a:message:" in key else ("ZADD", key, 1)
            await client.engine.execute(0, *command, "damaged")

        assert "unrecognized-data" in await refusal(own.send(request))
        assert (await own.list_page({}, 10, since_ms=0, after=None))[0]["totalSize"] == 1


@pytest.mark.integration
def test_the_history_has_all_turns(redis_url: str, namespace: str) -> None:
    """They keep their ids, a repeated answer is one turn, and other waits stay private."""
    travel = Agent("travel")
    question = "Which city, #1 or #2? " + "Think well. " * 12

    @travel.task
    async def plan(ctx: Context, text: str) -> None:
        await ctx.step("private", str.upper, text)
        await ctx.wait_signal("a2a.input", key=question)
        with suppress(errors.WaitExpired):
            await ctx.wait_signal("a2a.input.other", timeout=0.001)
        await ctx.wait_first(signals=["a2a.input", "other"], key="private")
        await ctx.wait_signal("a2a.input")
        await ctx.wait_signal("a2a.input")

    async def main() -> None:
        async with (
            connect_async(redis_url, namespace=namespace) as client,
            InProcessWorker(client, travel, queues=["inbox"]),
        ):
            agent = at(client, "travel", ADA)
            task = await agent.send({"message": sending("trip")["message"]})
            expected = task["history"]
            for answer in ("Oslo", {"nights": 2}, "yes", "yes"):
                message = sending(answer, taskId=task["id"], contextId=task["contextId"])["message"]
                expected += [task["status"]["message"], message | {"role": "ROLE_USER"}]
                for _ in range(2):
                    task = await agent.send({"message": message})

            assert task["status"]["state"] == "TASK_STATE_COMPLETED"
            assert task["history"] == (await agent.get(task["id"]))["history"] == expected
            assert expected[1]["parts"] == [{"text": question}]
            assert len({turn["messageId"] for turn in expected}) == 9

    asyncio.run(main())
