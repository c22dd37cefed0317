"""An application that leaves work in every state, and later finishes it.

    python application.py begin     writes the ids of the work to begun.json
    python application.py finish    finishes it, and fails at the first wrong outcome

Each call, and each worker, may run another version of coordq, so only the public API is used. The
recordings hold what `begin` has left: add scenarios, but do not change what an existing one begins.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import httpx

import coordq
from coordq import Client, Context
from coordq.errors import BreakerOpen, TaskCancelled, TaskFailed
from coordq.integrations.any_agent import durable_models, durable_tool

PHASE: Final = os.environ.get("PHASE", "")
"""`begin` or `finish`. Steps return it, so a result shows which of them were paid for again."""
WAIT_S: Final = 90
A_WEEK: Final = "7d"
"""Longer than any test, so nothing expires or becomes due by itself."""
BEGUN: Final = Path("begun.json")
BAD_DEPLOY: Final = Path("bad-deploy")

agent = coordq.Agent("upgraded", task_defaults={"max_attempts": 3, "result_ttl": A_WEEK})


async def phase() -> str:
    return PHASE


async def hang_at_first() -> None:
    """The first worker is killed here."""
    if PHASE == "begin":
        await asyncio.Event().wait()


async def decline_at_first() -> str:
    if PHASE == "begin":
        raise PermissionError("declined")
    return "accepted"


@agent.task
async def text(length: int) -> str:
    return "x" * length


@agent.task
async def size(value: Any) -> int:
    return len(value)


@agent.task
async def count_to(last: int) -> list[int]:
    return list(range(1, last + 1))


@agent.task(backoff=coordq.Backoff.fixed(A_WEEK))
async def declined() -> str:
    return await decline_at_first()


@agent.task
async def crashed(ctx: Context) -> list[str]:
    state = ctx.state or PHASE
    await ctx.checkpoint(state)
    ctx.log("saved")
    await hang_at_first()
    return [state, PHASE]


@agent.task(budget=100)
async def editor(ctx: Context) -> list[Any]:
    async def write() -> str:
        await ctx.emit(f"written in {PHASE}")
        ctx.spend(30)
        return PHASE

    draft = await ctx.step("draft", write)
    reviews = await asyncio.gather(ctx.step("style", phase), ctx.step("facts", phase))
    try:
        payment = await ctx.step.options(max_attempts=1)("pay", decline_at_first)
    except PermissionError as error:
        payment = str(error)
    await ctx.wait_approval("publish", proposal="Publish it?")
    await ctx.emit(f"published in {PHASE}")
    return [draft, *reviews, payment, await ctx.step("publish", phase)]


@agent.task
async def signalled(ctx: Context) -> list[str]:
    return [await ctx.wait_signal(name) for name in ("first", "third", "second")]


@agent.task
async def sleeper(ctx: Context) -> str:
    before = await ctx.step("before", phase)
    await ctx.sleep(15)
    return before


@agent.task
async def parent(ctx: Context) -> list[Any]:
    ended = await ctx.spawn(text, {"length": 3000})
    ready = await ctx.spawn(size, {"value": "abc"}, queue="children")
    long_text, length = await ctx.wait_for([ended, ready])
    return [len(long_text), length]


@agent.task(limits=["account:{account}"])
async def book(ctx: Context, account: int, entry: str) -> int:
    if entry == "open":
        await ctx.wait_signal(f"opened.{account}")
    return time.time_ns()


@agent.task(unique="chat")
async def chat(ctx: Context) -> list[str]:
    first = await ctx.wait_signal("message")
    await ctx.wait_approval("go on")
    return [first, await ctx.wait_signal("message")]


@agent.task
async def limited(ctx: Context) -> list[str]:
    before = await ctx.step("before", phase)
    return [before, await ctx.step.options(limits=["model"], cost=10)("ask", phase)]


@agent.task
async def changed(ctx: Context) -> list[Any]:
    is_patched = await ctx.patched("review")
    is_renamed = PHASE == "begin" and BAD_DEPLOY.exists()
    result = await ctx.step("renamed" if is_renamed else "draft", phase)
    await ctx.wait_approval("go on")
    return [is_patched, result]


def answer_as_a_model(_request: httpx.Request) -> httpx.Response:
    choice = {"message": {"role": "assistant", "content": PHASE}, "finish_reason": "stop"}
    usage = {"prompt_tokens": 20, "completion_tokens": 10, "total_tokens": 30}
    return httpx.Response(200, json={"choices": [choice], "usage": usage})


@durable_tool
def look_up(order: int) -> str:
    return f"{order} in {PHASE}"


@durable_tool(approval=True)
def refund(order: int) -> str:
    return f"{order} in {PHASE}"


@agent.task(budget=100)
def support() -> list[str]:
    """The keys of its steps are hashes, so a change in how they are made repeats the calls."""
    body = {"model": "small", "messages": [{"role": "user", "content": "Refund order 17"}]}
    with durable_models(), httpx.Client(transport=httpx.MockTransport(answer_as_a_model)) as http:
        response = http.post("http://model.example/v1/chat/completions", json=body)
        return [response.json()["choices"][0]["message"]["content"], look_up(17), refund(17)]


@agent.task(budget=1)
async def priced(ctx: Context) -> list[str]:
    async def ask() -> str:
        ctx.spend(0.25, tokens=30)
        return PHASE

    step = ctx.step.options(limits=["tokens"], cost=10)
    before = await step("before", ask)
    await ctx.wait_approval("go on")
    return [before, await step("after", ask)]


@agent.task
def builder(ctx: coordq.SyncContext) -> list[Any]:
    """Its changes are stored in the journal, in a blob, and before a wait."""
    with ctx.workspace() as folder:
        ctx.step("small", (folder / "small").write_text, PHASE)
        ctx.step("large", (folder / "large").write_bytes, os.urandom(LENGTHS[-1]))
        (folder / "between").write_text("steps")
        ctx.wait_approval("go on")
        sizes = ctx.step("measure", lambda: [len(one.read_bytes()) for one in folder.iterdir()])
        return [(folder / "small").read_text(), sorted(sizes)]


@agent.task
def downloader(ctx: coordq.SyncContext) -> str:
    ctx.step("scratch", Path("scratch.txt").write_text, PHASE)
    ctx.step("download", Path("download.txt").write_text, PHASE)
    ctx.step("tidy", Path("scratch.txt").unlink)
    ctx.wait_approval("go on")
    return ctx.step("report", lambda: PHASE)


@agent.task
async def suspect(name: str) -> str:
    await asyncio.to_thread(Path(f"{name}.pid").write_text, str(os.getpid()))
    await hang_at_first()
    return PHASE


@agent.on("suspects.accused", visibility_timeout=3)
async def hear_suspect(ctx: Context, name: str) -> None:
    await ctx.publish("suspects.cleared", [name, await suspect(name)])


class Announcer(coordq.Middleware):
    async def on_end(self, task: coordq.Task) -> None:
        await hang_at_first()
        await asyncio.to_thread(Path(task.id).write_text, task.state.value)


hooked = coordq.Agent("hooked", middleware=[Announcer()])


@hooked.task
async def announced() -> None: ...


@agent.on("orders.created", visibility_timeout=10)
async def reserve(ctx: Context, order: int) -> None:
    await ctx.publish("orders.seen", order)
    await hang_at_first()
    await ctx.publish("orders.reserved", order)


@agent.on()
async def answer(body: Any) -> str:
    return f"{body} in {PHASE}"


cashier = coordq.Agent("cashier")


@cashier.on(durable=True)
async def pay_out(ctx: Context, body: int) -> list[str]:
    async def check() -> str:
        await ctx.emit(f"checked in {PHASE}")
        ctx.spend(body, model="small")
        return PHASE

    checked = await ctx.step("check", check)
    await ctx.wait_approval("pay")
    return [checked, await ctx.step("pay", check)]


@agent.task(budget=100)
async def claimant(ctx: Context) -> list[Any]:
    return [await ctx.ask("upgraded", "Bees"), await ctx.ask("cashier", 30, timeout=A_WEEK)]


@agent.task
async def chair(ctx: Context) -> list[Any]:
    session = await ctx.client.sessions.open(participants=["upgraded"], idle_timeout=A_WEEK)
    await ctx.emit(session.id)
    return [turn.body for turn in await ctx.wait_for(session)]


@agent.task
async def sender(ctx: Context) -> str:
    """Its calls are outside steps."""
    handle = await ctx.client.tasks.enqueue("text", {"length": 5}, delay=A_WEEK)
    await ctx.publish("receipts", "sent")
    await ctx.wait_approval("go on")
    await ctx.publish("receipts", "approved")
    return handle.id


@agent.task
def shopper(ctx: coordq.SyncContext) -> list[str]:
    cart: list[str] = []

    @durable_tool
    def add_to_cart(item: str) -> None:
        cart.append(f"{item} in {PHASE}")

    with durable_models():
        add_to_cart("cup")
        ctx.wait_approval("go on")
        add_to_cart("plate")
    return cart


def expect(found: object, expected: object) -> None:
    assert found == expected, f"{found!r:.200} is not {expected!r:.200}"


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline, "waited in vain"
        time.sleep(0.02)


class Scenario:
    """One kind of work. What `begin` returns is passed to `finish`, through JSON."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.tasks = client.tasks

    def begin(self) -> Any:
        raise NotImplementedError

    def finish(self, begun: Any) -> None:
        raise NotImplementedError

    def reach(self, state: str, handle: coordq.TaskHandle[Any] | coordq.TypedHandle[Any]) -> str:
        """Waits until a task is in a state, and returns its id."""
        wait_until(lambda: handle.describe().state == state)
        return handle.id

    def reach_approval(self, handle: coordq.TypedHandle[Any]) -> str:
        wait_until(lambda: self.tasks.approvals(handle.id))
        return self.reach("suspended", handle)

    def result(self, task_id: str) -> Any:
        return self.tasks.result(task_id, timeout=WAIT_S)

    def receive(self, topic: str, group: str) -> list[Any]:
        """Returns the body of the next message and its topic."""
        with self.client.bus.subscribe(topic, group=group, idle_timeout=A_WEEK) as messages:
            delivery = messages.receive(timeout=WAIT_S)
            assert delivery is not None, f"no message on {topic}"
            delivery.ack()
            return [delivery.body, delivery.topic]

    def add_group(self, topic: str, group: str) -> None:
        with self.client.bus.subscribe(topic, group=group, idle_timeout=A_WEEK):
            pass


# -- tasks ---------------------------------------------------------------------------------------

LENGTHS: Final = (1, 3000, 1_200_000)
"""Values of these sizes are stored in different places: the last one is a blob."""


class SuspectsOfCrashes(Scenario):
    """It comes first, so that the other work is in none of its crashes."""

    def begin(self) -> Any:
        def shared_pid() -> str:
            pids = [file.read_text() for file in Path().glob("*.pid")]
            return pids[0] if len(pids) == 4 and len(set(pids)) == 1 else ""

        self.add_group("suspects.cleared", "judges")
        task_ids = [suspect.delay(name).id for name in ("a", "b")]
        for name in ("c", "d"):
            self.client.bus.publish("suspects.accused", {"name": name})
        for _ in range(3):
            wait_until(shared_pid)
            pid = int(shared_pid())
            for file in Path().glob("*.pid"):
                file.unlink()
            os.kill(pid, signal.SIGKILL)
        wait_until(shared_pid)
        return task_ids

    def finish(self, begun: Any) -> None:
        expect([self.result(task_id) for task_id in begun], ["finish", "finish"])
        cleared = [self.receive("suspects.cleared", "judges")[0] for _ in range(2)]
        expect(sorted(cleared), [["c", "finish"], ["d", "finish"]])


class Succeeded(Scenario):
    def begin(self) -> Any:
        return [self.reach("succeeded", text.delay(length)) for length in LENGTHS]

    def finish(self, begun: Any) -> None:
        expect([len(self.result(task_id)) for task_id in begun], list(LENGTHS))
        expect([len(text.delay(length).result(WAIT_S)) for length in LENGTHS], list(LENGTHS))


class Ready(Scenario):
    def begin(self) -> Any:
        self.client.queues.set("paused", max_backlog=50)
        self.client.queues.pause("paused")
        callers = [
            size.options(queue="paused"),
            size.options(queue="paused", priority="low", tenant="acme"),
            size.options(queue="paused", priority="critical", tenant="zeta"),
        ]
        return [caller.delay("x" * n).id for caller, n in zip(callers, LENGTHS, strict=True)]

    def finish(self, begun: Any) -> None:
        queue = self.client.queues.get("paused")
        expect((queue.paused, queue.max_backlog), (True, 50))
        self.client.queues.resume("paused")
        expect([self.result(task_id) for task_id in begun], list(LENGTHS))


class DelayedWithUniqueKeyAndDependent(Scenario):
    def begin(self) -> Any:
        first = text.options(unique="once", delay=A_WEEK).delay(1)
        second = self.tasks.enqueue("text", {"length": 2}, depends_on=[first])
        return self.reach("scheduled", first), self.reach("waiting", second)

    def finish(self, begun: Any) -> None:
        expect(text.options(unique="once").delay(5).id, begun[0])
        self.tasks.retry(begun[0])
        expect([self.result(task_id) for task_id in begun], ["x", "xx"])


class Retrying(Scenario):
    def begin(self) -> Any:
        return self.reach("scheduled", declined.delay())

    def finish(self, begun: Any) -> None:
        self.tasks.retry(begun)
        expect(self.result(begun), "accepted")


class DeadLetter(Scenario):
    def begin(self) -> Any:
        return self.reach("failed", declined.options(max_attempts=1).delay())

    def finish(self, begun: Any) -> None:
        with contextlib.suppress(TaskFailed):
            expect(self.result(begun), "a failure")
        assert "PermissionError" in str(self.tasks.get(begun).error)
        expect(self.client.dead_letters.requeue(begun), 1)
        expect(self.result(begun), "accepted")


class Cancelled(Scenario):
    def begin(self) -> Any:
        handle = text.options(delay=A_WEEK).delay(1)
        handle.cancel()
        return handle.id

    def finish(self, begun: Any) -> None:
        with contextlib.suppress(TaskCancelled):
            expect(self.result(begun), "a cancellation")


class RunningWithCheckpoint(Scenario):
    def begin(self) -> Any:
        handle = crashed.delay()
        wait_until(lambda: self.tasks.logs(handle.id))
        return handle.id

    def finish(self, begun: Any) -> None:
        expect(self.result(begun), ["begin", "finish"])


class OrderedKey(Scenario):
    def begin(self) -> Any:
        self.client.limits.set("account", ordered=True)
        handles = [book.delay(17, entry) for entry in ("open", "deposit", "withdraw")]
        self.reach("suspended", handles[0])
        return [handle.id for handle in handles]

    def finish(self, begun: Any) -> None:
        last = book.delay(17, "close")
        self.tasks.signal("opened.17")
        times = [self.result(task_id) for task_id in [*begun, last.id]]
        expect(times, sorted(times))


class HeldByLimit(Scenario):
    def begin(self) -> Any:
        self.client.limits.set("maps", rate="100/s", concurrency=2)
        self.client.limits.pause("maps")
        return text.options(limits=["maps"]).delay(3).id

    def finish(self, begun: Any) -> None:
        expect(self.tasks.get(begun).attempt, 0)
        limit = self.client.limits.get("maps").limit
        expect(limit and limit.concurrency, 2)
        self.client.limits.resume("maps")
        expect(self.result(begun), "xxx")


class Schedule(Scenario):
    def begin(self) -> Any:
        self.client.schedules.add("nightly", "text", {"length": 4}, cron="0 3 * * *", paused=True)

    def finish(self, begun: Any) -> None:
        expect([run.hour for run in self.client.schedules.next_runs("nightly", 2)], [3, 3])
        expect(self.client.schedules.trigger("nightly").result(WAIT_S), "xxxx")


# -- suspended runs and flows --------------------------------------------------------------------


class StepsBeforeApproval(Scenario):
    def begin(self) -> Any:
        return self.reach_approval(editor.delay())

    def finish(self, begun: Any) -> None:
        expect([request.proposal for request in self.tasks.approvals(begun)], ["Publish it?"])
        self.tasks.approve(begun)
        expect(self.result(begun), ["begin", "begin", "begin", "declined", "finish"])
        output = self.tasks.stream(begun, timeout=WAIT_S)
        chunks = [item.chunk for item in output if item.kind == "chunk"]
        expect(chunks, ["written in begin", "published in finish"])
        expect([budget.spent for budget in self.tasks.budgets(begun)], [30])


class AgentWithoutAnAdapter(Scenario):
    def begin(self) -> Any:
        return self.reach_approval(support.delay())

    def finish(self, begun: Any) -> None:
        self.tasks.approve(begun)
        expect(self.result(begun), ["begin", "17 in begin", "17 in finish"])
        expect([budget.spent for budget in self.tasks.budgets(begun)], [30])


class StepSummaries(Scenario):
    def begin(self) -> Any:
        return self.reach_approval(support.delay())

    def finish(self, begun: Any) -> None:
        summaries = [step.summary for step in self.tasks.steps(begun) if step.summary]
        rows = [(one.name, one.args, one.text) for one in summaries if one.kind != "record"]
        expect(rows, [("small", "", "begin"), ("look_up", "order=17", "17 in begin")])


class PriceAndTokens(Scenario):
    def begin(self) -> Any:
        self.client.limits.set("tokens", quota="1000/min")
        return self.reach_approval(priced.delay())

    def finish(self, begun: Any) -> None:
        self.tasks.approve(begun)
        expect(self.result(begun), ["begin", "finish"])
        expect([budget.spent for budget in self.tasks.budgets(begun)], [0.5])


class Workspace(Scenario):
    def begin(self) -> Any:
        return self.reach_approval(builder.delay())

    def finish(self, begun: Any) -> None:
        expect(self.tasks.save_files(begun, "saved"), ["between", "large", "small"])
        self.tasks.approve(begun)
        wait_until(lambda: (task := self.tasks.get(begun)).held or task.state.ended)
        if self.tasks.get(begun).held:  # The recording is from a machine with other folders.
            assert "The task's workspace was at" in self.tasks.why(begun)
            self.tasks.resume(begun)
        expect(self.result(begun), ["begin", [5, 5, LENGTHS[-1]]])


class LostFile(Scenario):
    def begin(self) -> Any:
        task_id = self.reach_approval(downloader.delay())
        Path("download.txt").unlink()
        return task_id

    def finish(self, begun: Any) -> None:
        self.tasks.approve(begun)
        wait_until(lambda: (task := self.tasks.get(begun)).held or task.state.ended)
        assert "have written 'download.txt', which" in self.tasks.why(begun)
        self.tasks.resume(begun)
        expect(self.result(begun), "finish")


class ToolState(Scenario):
    def begin(self) -> Any:
        return self.reach_approval(shopper.delay())

    def finish(self, begun: Any) -> None:
        self.tasks.approve(begun)
        expect(self.result(begun), ["cup in begin", "plate in finish"])


class SentOutsideSteps(Scenario):
    def begin(self) -> Any:
        self.add_group("receipts", "accountants")
        task_id = self.reach_approval(sender.delay())
        return task_id, [task.id for task in self.client.jobs.get(task_id).status().tasks]

    def finish(self, begun: Any) -> None:
        task_id, enqueued = begun
        self.tasks.approve(task_id)
        expect([self.result(task_id)], enqueued)
        expect([self.receive("receipts", "accountants")[0] for _ in range(2)], ["sent", "approved"])
        self.client.jobs.get(task_id).cancel()
        expect(self.tasks.get(enqueued[0]).state, "cancelled")


class Signals(Scenario):
    def begin(self) -> Any:
        self.tasks.signal("first", "received", ttl=A_WEEK)
        self.tasks.signal("second", "kept", ttl=A_WEEK)
        handle = signalled.delay()
        wait_until(lambda: "third" in self.tasks.why(handle.id))
        return handle.id

    def finish(self, begun: Any) -> None:
        self.tasks.signal("third", "awaited")
        expect(self.result(begun), ["received", "awaited", "kept"])


class WaitingParent(Scenario):
    def begin(self) -> Any:
        self.client.queues.pause("children")
        task_id = self.reach("suspended", parent.delay())
        children = [self.tasks.get(child) for child in self.tasks.children(task_id).values()]
        self.result(next(child.id for child in children if child.name == "text"))
        return task_id

    def finish(self, begun: Any) -> None:
        self.client.queues.resume("children")
        expect(self.result(begun), [3000, 3])


class ChatWithUnreadMessage(Scenario):
    def begin(self) -> Any:
        for message in ("read", "unread"):
            task_id = self.tasks.signal_with_start(chat.item(), "message", message).id
        wait_until(lambda: self.tasks.approvals(task_id))
        return task_id

    def finish(self, begun: Any) -> None:
        self.tasks.approve(begun)
        expect(self.result(begun), ["read", "unread"])


class StepBehindALimit(Scenario):
    def begin(self) -> Any:
        self.client.limits.set("model", quota="1000/min")
        self.client.limits.pause("model")
        return self.reach("scheduled", limited.delay())

    def finish(self, begun: Any) -> None:
        self.client.limits.resume("model")
        expect(self.result(begun), ["begin", "finish"])


class HeldAfterADeploy(Scenario):
    def begin(self) -> Any:
        task_id = self.reach("suspended", changed.delay())
        BAD_DEPLOY.touch()
        self.tasks.approve(task_id)
        wait_until(lambda: self.tasks.get(task_id).held)
        return task_id

    def finish(self, begun: Any) -> None:
        expect(self.result(begun), [True, "begin"])


class UnfinishedEndHook(Scenario):
    def begin(self) -> Any:
        return self.reach("succeeded", announced.delay())

    def finish(self, begun: Any) -> None:
        wait_until(lambda: Path(begun).exists() and Path(begun).read_text() == "succeeded")


class HalfAFlow(Scenario):
    def begin(self) -> Any:
        flow = coordq.Flow("half", ttl=A_WEEK)
        long_text = flow.task(text, {"length": 3000}, key="long")
        numbers = flow.task(count_to, {"last": 3})
        approval = flow.approval("go", after=[long_text, numbers])
        flow.task(size, {"value": long_text}, key="measured", after=approval)
        texts = flow.map(text, over=numbers, into="length", after=approval)
        texts.reduce(size, into="value", key="counted")
        flow_id = self.client.flows.run(flow).id
        wait_until(lambda: any(one.flow_id == flow_id for one in self.tasks.approvals()))
        return flow_id

    def finish(self, begun: Any) -> None:
        self.tasks.approve(begun, "go")
        expect(self.client.flows.result(begun, timeout=WAIT_S), {"measured": 3000, "counted": 3})


class FailedFlow(Scenario):
    def begin(self) -> Any:
        flow = coordq.Flow("failed", ttl=A_WEEK)
        flow.task(size, {"value": flow.task(declined, max_attempts=1)})
        handle = self.client.flows.run(flow)
        wait_until(lambda: handle.describe().state == "failed")
        return handle.id

    def finish(self, begun: Any) -> None:
        self.client.flows.retry(begun)
        expect(self.client.flows.result(begun, timeout=WAIT_S), {"size": len("accepted")})


# -- messages and shared state -------------------------------------------------------------------


class UnreadMessage(Scenario):
    def begin(self) -> Any:
        self.add_group("news.*", "readers")
        self.client.bus.publish("news.world", {"title": "Rain"}, priority="low")

    def finish(self, begun: Any) -> None:
        expect(self.receive("news.*", "readers"), [{"title": "Rain"}, "news.world"])


class MessageInAListener(Scenario):
    def begin(self) -> Any:
        self.add_group("orders.seen", "watchers")
        self.add_group("orders.reserved", "shipping")
        self.client.bus.publish("orders.created", {"order": 17})
        self.receive("orders.seen", "watchers")

    def finish(self, begun: Any) -> None:
        expect(self.receive("orders.reserved", "shipping"), [17, "orders.reserved"])


class DeadMessage(Scenario):
    def begin(self) -> Any:
        with self.client.bus.subscribe("mail", group="senders", idle_timeout=A_WEEK) as messages:
            self.client.bus.publish("mail", "hello")
            delivery = messages.receive(timeout=WAIT_S)
            assert delivery is not None
            delivery.reject("no such address")

    def finish(self, begun: Any) -> None:
        (letter,) = self.client.bus.dead_letters.list()
        self.client.bus.dead_letters.requeue(letter.id)
        expect(self.receive("mail", "senders"), ["hello", "mail"])


class OpenSession(Scenario):
    def begin(self) -> Any:
        session = self.client.sessions.open(
            "a title", participants=["upgraded"], agent="ann", idle_timeout=A_WEEK, retention=A_WEEK
        )
        session.ask("upgraded", "Bees", timeout=WAIT_S)
        return session.id

    def finish(self, begun: Any) -> None:
        session = self.client.sessions.get(begun, agent="ann")
        session.ask("upgraded", "Wasps", timeout=WAIT_S)
        bodies = [turn.body for turn in session.transcript()]
        expect(bodies, ["Bees", "Bees in begin", "Wasps", "Wasps in finish"])


class AwaitedSession(Scenario):
    def begin(self) -> Any:
        task_id = self.reach("suspended", chair.delay())
        output = self.tasks.stream(task_id, timeout=WAIT_S)
        return task_id, next(item.chunk for item in output if item.kind == "chunk")

    def finish(self, begun: Any) -> None:
        task_id, session_id = begun
        session = self.client.sessions.get(session_id, agent="upgraded")
        session.say("Agreed", close=True)
        expect(self.result(task_id), ["Agreed"])


class JobWithAnOpenQuestion(Scenario):
    def begin(self) -> Any:
        return self.reach_approval(claimant.options(tenant="acme").delay())

    def finish(self, begun: Any) -> None:
        job = self.client.jobs.get(begun)
        (request,) = job.approvals()
        self.tasks.approve(request.task_id)
        expect(self.result(begun), ["Bees in begin", ["begin", "finish"]])
        chunks = [item.chunk for item in job.stream(timeout=WAIT_S) if item.kind == "chunk"]
        expect(chunks, ["checked in begin", "checked in finish"])
        expect([budget.spent for budget in self.tasks.budgets(begun)], [60])
        bill = job.cost(by=["agent", "model"])
        expect(
            [(one.agent, one.model, one.cost) for one in bill.groups], [("cashier", "small", 60)]
        )
        expect(self.client.jobs.cost(tenant="acme").cost, 60)


class FleetSettings(Scenario):
    def begin(self) -> Any:
        self.client.breakers.open("model")
        self.client.tenants.set_weight("acme", 3)

    def finish(self, begun: Any) -> None:
        with contextlib.suppress(BreakerOpen), self.client.breakers.guard("model"):
            raise AssertionError("the breaker has closed")
        expect(self.client.tenants.get("acme").weight, 3)


class SharedPlan(Scenario):
    def begin(self) -> Any:
        with self.client.plans.open("release", me="ann") as plan:
            plan.add("review", title="Review the migration")

    def finish(self, begun: Any) -> None:
        with self.client.plans.open("release", me="bob") as plan:
            plan.add("deploy", title="Deploy")
        with self.client.plans.open("release", me="ann") as plan:
            expect(sorted(item.title for item in plan), ["Deploy", "Review the migration"])


class ReopenedItem(Scenario):
    def begin(self) -> Any:
        with self.client.plans.open("page", me="ann") as plan:
            plan.add("build", title="Build the page")
            plan.sync()
            cursor = self.client.plans.wait("page", timeout=0).cursor
            claim = plan.claim("build")
            assert claim is not None
            claim.finish("a first version")
            plan.refresh()
            plan["build"].update(status="todo", reason="It has no test")
        return cursor

    def finish(self, begun: Any) -> None:
        news = self.client.plans.wait("page", after=begun, timeout=WAIT_S)
        expect({event.item for event in news.events}, {"build"})
        item = self.client.plans.get("page")["build"]
        expect((item.round, item.reason), (2, "It has no test"))
        assert item.earlier_task_id is not None
        expect(self.result(item.earlier_task_id), "a first version")


class RejectedItem(Scenario):
    def begin(self) -> Any:
        with self.client.plans.open("report", me="ann") as plan:
            plan.add("write", title="Write the report")
            plan.add("review", title="Review it", after=["write"])
            for item, result, reject in [("write", "a draft", None), ("review", "Long", "write")]:
                plan.sync()
                claim = plan.claim(item)
                assert claim is not None
                claim.finish(result, reject=reject)
                task_id = claim.id
        return task_id

    def finish(self, begun: Any) -> None:
        expect(self.result(begun), {"rejected": "write", "reason": "Long"})
        plan = self.client.plans.get("report")
        expect((plan["write"].status, plan["write"].reason), ("todo", "Long"))
        expect((plan["review"].round, plan["review"].earlier_task_id), (2, begun))


class RunningPlan(Scenario):
    def begin(self) -> Any:
        self.client.limits.set("writers", concurrency=1)
        self.client.limits.pause("writers")
        with self.client.plans.open("book", me="ann") as plan:
            plan.add("draft", task="text", args={"length": 1}, options={"limits": ["writers"]})
            plan.add("print", task="text", args={"length": 2}, after=["draft"])
        task_id = self.client.plans.run("book").id
        wait_until(lambda: self.client.plans.get("book")["draft"].task_id)
        return task_id

    def finish(self, begun: Any) -> None:
        self.client.limits.resume("writers")
        task_ids = self.result(begun)
        expect([self.result(task_ids[item]) for item in ("draft", "print")], ["x", "xx"])


class Memory(Scenario):
    def begin(self) -> Any:
        return self.client.memory.add("The migration locked a table", tags=["lesson"]).id

    def finish(self, begun: Any) -> None:
        expect(
            [entry.id for entry in self.client.memory.search("migration", tags=["lesson"])], [begun]
        )


class Consensus(Scenario):
    def begin(self) -> Any:
        self.client.consensus.log("releases").append(["v6"])
        return self.client.consensus.set("model", "v6").version

    def finish(self, begun: Any) -> None:
        expect(self.client.consensus.get("model").value, "v6")
        self.client.consensus.set("model", "v7", if_version=begun)
        log = self.client.consensus.log("releases")
        log.append(["v7"])
        expect([entry.value for entry in log.read()], ["v6", "v7"])


class Sleeping(Scenario):
    """It comes last, so that it still sleeps when the worker is killed."""

    def begin(self) -> Any:
        handle = sleeper.delay()
        wait_until(lambda: self.tasks.steps(handle.id))
        return self.reach("suspended", handle)

    def finish(self, begun: Any) -> None:
        expect(self.result(begun), "begin")


# -- the two commands ----------------------------------------------------------------------------


def main(command: str) -> None:
    client = coordq.get_client()
    scenarios = {kind.__name__: kind(client) for kind in Scenario.__subclasses__()}
    if command == "begin":
        wait_until(lambda: "book" in client.catalog.names())
        BEGUN.write_text(json.dumps({name: one.begin() for name, one in scenarios.items()}))
        return
    for name, begun in json.loads(BEGUN.read_text()).items():
        try:
            scenarios[name].finish(begun)
        except Exception as error:
            error.add_note(f"The scenario {name} went wrong.")
            raise


if __name__ == "__main__":
    main(sys.argv[1])
