"""The operations of A2A. An A2A task is a coordq task, so the server has no state of its own."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Collection
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from typing import Any, Final

from coordq import errors
from coordq.base.content_hash import digest
from coordq.base.ids import as_id, is_id, shard_of
from coordq.base.names import check_name
from coordq.client import AsyncClient
from coordq.fleet.agents.directory import AgentView
from coordq.interfaces.a2a import calls, model
from coordq.interfaces.a2a.calls import ListedTask, Owner
from coordq.interfaces.a2a.model import A2AFailure, A2AObject, no_such_agent
from coordq.interfaces.a2a.output import with_output
from coordq.interfaces.http_server import to_json
from coordq.interfaces.policy.api import CallerPolicy
from coordq.interfaces.policy.reporting import log_call
from coordq.interfaces.policy.tokens import LOCAL_CALLER, Caller
from coordq.work.explain.sentences import read_wait
from coordq.work.journal.api import get_entries
from coordq.work.journal.model import Entry
from coordq.work.tasks.blobs import api as blobs
from coordq.work.tasks.calls.approvals_and_signals import signal_task
from coordq.work.tasks.calls.task_data import get_checkpoints
from coordq.work.tasks.catalog.model import TaskDefinition
from coordq.work.tasks.model import Task, TaskState, task_not_found
from coordq.work.tasks.options.values import CAPABILITIES_MAX
from coordq.work.values.payload import dump_args

ID_MAX: Final = 200
"""The maximum length of a message ID or a context ID."""
PAGE_BYTES: Final = 2 << 20
"""A ListTasks page ends as soon as its size exceeds this limit."""
CANCEL_WAIT_S: Final = 4.0
"""How long CancelTask waits for a running task to stop.

This must be less than the 5 seconds after which the A2A SDK's client times out.
"""
NO_PUSH: Final = "coordq sends no push notifications. Use SubscribeToTask or GetTask."
_READING_METHODS: Final = {
    "GetTask",
    "ListTasks",
    "SubscribeToTask",
    "GetExtendedAgentCard",
}
"""The methods that need only the scope `read`. Any other method requires `write`."""
_UNSUPPORTED: Final = "UnsupportedOperationError"


@dataclass(frozen=True, slots=True)
class ServedAgents:
    """The agents that a server offers. An agent hidden from the caller raises AgentNotFound."""

    client: AsyncClient
    names: Collection[str] | None
    """The names of the agents to serve, or None to serve all agents."""

    def policy(self, caller: object) -> CallerPolicy:
        """Returns a caller's policy. Raises PermissionError if the caller is not authenticated."""
        if not isinstance(caller, Caller):
            raise PermissionError
        named = self.names or ()
        return CallerPolicy(self.client, caller, serves_outside_agents=True, named_agents=named)

    def check_served(self, name: str) -> str:
        """Returns `name`, or raises AgentNotFound if the server does not offer that agent."""
        if not name or (self.names is not None and name not in self.names):
            raise errors.AgentNotFound(no_such_agent(name), name=name)
        return name

    async def visible_to(self, caller: object) -> list[str]:
        """Returns the names of the agents that a caller may use."""
        policy = self.policy(caller)
        names = [one.name for one in await self.client.agents.list() if policy.may_see_agent(one)]
        return [name for name in names if self.names is None or name in self.names]

    async def card(self, caller: object, name: str | None, url: Callable[[str], str]) -> A2AObject:
        """Returns an agent's card. The name may be None if only one agent is visible."""
        # Give an unauthenticated caller a card for any name, even if no such agent exists. A "not
        # found" error would reveal which agents exist.
        if caller is None and name is not None:
            return model.make_public_card(check_name("agent", name), url(name))
        if name is None:
            names = await self.visible_to(caller)
            name = names[0] if len(names) == 1 else ""
        agent, skills = await model.find_agent(self.policy(caller), self.check_served(name))
        return model.make_card(agent, skills, url(name), needs_token=caller is not LOCAL_CALLER)


class AgentOperations:
    """Handles one A2A request, such as GetTask. Raises Refused if the caller lacks the scope."""

    def __init__(self, owner: Owner, method: str, queue: str) -> None:
        owner.policy.require("read" if method in _READING_METHODS else "write")
        self._owner = owner
        self._policy = owner.policy
        self._client = owner.policy.client
        self._queue = queue

    async def send(self, request: A2AObject) -> A2AObject:
        """Handles a message and returns its task.

        By default, this first waits until the task ends or needs input.
        """
        task = await self._accept(request)
        if not request.get("configuration", {}).get("returnImmediately"):
            async for _ in self._updates(task, {}, until_input=True):
                pass
            task = await self._get(task.id)
        return await self._show(task)

    async def stream(self, request: A2AObject) -> AsyncGenerator[A2AObject]:
        """Yields a task and then its updates. The request has a message, or the task's id."""
        is_sent = "message" in request
        task = await (self._accept(request) if is_sent else self._get(request.get("id", "")))
        # If the request sent a message, start the stream by reporting the task as running, even if
        # the task has already ended. The real outcome follows as an update.
        if is_sent:
            running = replace(task, state=TaskState.RUNNING, result=None)
            first = model.to_a2a(running, {}, await self._journal(task))
        elif task.state.ended:
            raise A2AFailure(f"Task {task.id} has ended. Read it with GetTask.", _UNSUPPORTED)
        else:
            first = await self._show(task)
        yield {"task": first}
        updates = self._updates(task, first["status"], until_input=is_sent)
        async with aclosing(with_output(self._client, task, updates)) as events:
            async for event in events:
                yield event

    async def get(self, task_id: str, *, with_history: bool = True) -> A2AObject:
        """Returns a task of the caller."""
        task = await self._get(task_id, with_history=with_history)
        return await self._show(task, with_history=with_history)

    async def cancel(self, task_id: str) -> A2AObject:
        """Cancels a task, and returns it when it has stopped or after CANCEL_WAIT_S."""
        task = await self._get(task_id)
        if not task.state.ended:
            await self._client.tasks.cancel(task.id, reason=f"cancelled by {self._owner.caller}")
            with suppress(errors.WaitTimeout):
                async for _ in self._client.tasks.follow(task.id, timeout=CANCEL_WAIT_S):
                    pass
            task = await self._get(task.id)
            if task.state not in (TaskState.SUCCEEDED, TaskState.FAILED):
                return await self._show(task)
        raise A2AFailure(f"Task {task.id} has ended already.", "TaskNotCancelableError")

    async def list_page(
        self, request: A2AObject, size: int, *, since_ms: int, after: tuple[int, str] | None
    ) -> tuple[A2AObject, tuple[int, str] | None]:
        """Returns a page of the caller's tasks, and the cursor of the next page or None.

        Pass that cursor as `after` to continue.
        """
        matches = await self._find(request, since_ms)
        page: A2AObject = {"tasks": [], "pageSize": size, "totalSize": len(matches)}
        if after:
            matches = [listed for listed in matches if _page_position(listed) < after]
        with_history = request.get("historyLength") != 0
        page_bytes = 0
        for index, listed in enumerate(matches):
            if index == size or page_bytes > PAGE_BYTES:
                return page, _page_position(matches[index - 1])
            with suppress(errors.TaskNotFound, errors.UnrecognizedData):  # Skip unreadable tasks.
                task = await self._get(listed.id, with_history=with_history)
                task = task if request.get("includeArtifacts") else replace(task, result=None)
                shown = await self._show(task, with_history=with_history)
                page["tasks"].append(shown)
                page_bytes += len(to_json(shown))
        return page, None

    async def extended_card(self, url: str) -> A2AObject:
        """Returns the agent's card with the skills that the caller's token allows."""
        # A server without tokens has no extended card, because its public card already lists all
        # skills.
        if self._policy.caller is LOCAL_CALLER:
            raise A2AFailure("The agent has no extended card.", _UNSUPPORTED)
        agent, skills = await model.find_agent(self._policy, self._owner.agent)
        return model.make_card(agent, skills, url, needs_token=True)

    async def _accept(self, request: A2AObject) -> Task:
        """Starts a new task for a message, or passes the message to the task that it names."""
        message = request["message"]
        if "taskPushNotificationConfig" in request.get("configuration", {}):
            raise A2AFailure(NO_PUSH, "PushNotificationNotSupportedError")
        if max(len(message["messageId"]), len(message.get("contextId", ""))) > ID_MAX:
            raise A2AFailure(f"A messageId or contextId may have at most {ID_MAX} characters.")
        arguments = model.read_arguments(message)
        if "taskId" in message:
            await self._send_input(message, arguments)
            return await self._get(message["taskId"])
        return await self._get(await self._start(request, arguments))

    async def _start(self, request: A2AObject, arguments: dict[str, Any]) -> str:
        """Enqueues a task for an A2A message, and returns the task ID.

        A repeated message gets the same task.
        """
        message = request["message"]
        agent, skills = await model.find_agent(self._policy, self._owner.agent)
        skill = model.choose_skill(agent, skills, request)
        ignored = {}
        if model.has_spare_text(message, skills[skill]):
            del arguments["text"]
            ignored = {model.IGNORED: "text"}
        routing = self._routing(agent, skills[skill])
        await self._refuse_ordered_limits(skills[skill])
        options = await self._policy.prepare(skill, arguments, **routing)
        dump_args(skill, arguments)  # Reject invalid arguments before writing anything.
        reserve = calls.reserve_task(self._owner, message, skill, arguments)
        task_id = await self._client.engine.run(reserve)
        headers = {
            model.AGENT: self._owner.agent,
            model.CALLER: self._owner.caller,
            model.CONTEXT_ID: message.get("contextId", task_id),
            model.MESSAGE_ID: message["messageId"],
            **ignored,
        }
        await self._client.tasks.enqueue(skill, arguments, id=task_id, headers=headers, **options)
        log_call(self._policy.caller, "enqueue", name=skill, id=task_id)
        return task_id

    async def _refuse_ordered_limits(self, definition: TaskDefinition | None) -> None:
        """Rejects a task with an ordered limit if the namespace has several shards.

        A task with an ordered limit must be stored on the limit's shard, but the A2A server stores
        each task on its caller's shard. The task is rejected even if the two shards happen to be
        the same.
        """
        if definition is None or self._client.engine.shards == 1:
            return
        for limiter in definition.options.get("limits", ()):
            with suppress(errors.NotFound):
                view = await self._client.limits.get(limiter.partition(":")[0])
                if view.limit is not None and view.limit.ordered:
                    raise errors.InvalidInput(
                        "This skill cannot be called over A2A in a namespace with several shards: "
                        "its ordered limit needs a certain shard, but a caller's tasks stay "
                        "together. Offer a skill that spawns it.",
                        code="cannot-order",
                    )

    def _routing(self, agent: AgentView, definition: TaskDefinition | None) -> dict[str, Any]:
        """Returns the enqueue options that route a task to this agent.

        The options also make the enqueue fail if the task's unique key is already taken. Otherwise
        the caller could be given the existing task, which may belong to another caller.
        """
        declared = definition.options if definition else {}
        options: dict[str, Any] = {
            "queue": self._queue,
            "role": agent.role,
            "capabilities": tuple(sorted(agent.capabilities)[:CAPABILITIES_MAX]),
            "assignee": agent.name,
        }
        options |= {name: declared[name] for name in options if declared.get(name)}
        record = self._client.agents.directory.entry(agent.name)
        # For an outside agent, require no role or capabilities. Such an agent may claim tasks with
        # a different role and capabilities than it registered, and would then never get this task.
        if record and not record.hosted:
            options |= {"role": "", "capabilities": ()}
        # An existing task with the same unique key may belong to another caller, so a duplicate
        # must neither return nor replace that task.
        if declared.get("unique"):
            if declared.get("on_duplicate", "return") not in {"return", "reject", "throttle"}:
                raise errors.InvalidOption(
                    "This skill cannot be called over A2A: with its options `unique` and "
                    "`on_duplicate`, a message could replace another caller's task.",
                    option="on_duplicate",
                )
            if self._client.engine.shards > 1:
                raise errors.InvalidOption(
                    "This skill cannot be called over A2A in a namespace with several shards: its "
                    "option `unique` needs a certain shard, but a caller's tasks stay together.",
                    option="unique",
                )
            options["on_duplicate"] = "reject"
        return options

    async def _send_input(self, message: A2AObject, value: dict[str, Any]) -> None:
        task = await self._get(message["taskId"], with_history=False)
        if message.get("contextId") not in (None, task.spec.headers.get(model.CONTEXT_ID)):
            raise A2AFailure(f"Task {task.id} has another contextId.")
        nonce = digest(self._owner.key, message["messageId"], message["taskId"], value)
        call = signal_task(
            task.id,
            model.INPUT_SIGNAL,
            value,
            nonce=nonce,
            keep_s=calls.KEEP_S,
            message_id=message["messageId"],
        )
        if not await self._client.engine.run(call):
            why = "has ended" if task.state.ended else "does not wait for a message"
            raise A2AFailure(
                f"Task {task.id} {why}. To start a new task, send the message without a taskId. "
                "Approvals can only be given by a person.",
                _UNSUPPORTED,
            )

    async def _get(self, task_id: str, *, with_history: bool = True) -> Task:
        """Returns a task that this caller started on this agent, or raises TaskNotFound."""
        task_id = as_id(task_id)
        is_on_own_shard = is_id(task_id) and shard_of(task_id) == self._owner.shard
        # Do not use `get_task`, whose error reveals how an expired task ended. The history does not
        # record which A2A caller owned a task, so that error could describe another caller's task.
        if is_on_own_shard:
            task = await self._policy.find_task(task_id, large_args=with_history)
            if task is not None and self._owner.owns(task):
                return task
        raise task_not_found(task_id[:ID_MAX])

    async def _show(self, task: Task, *, with_history: bool = True) -> A2AObject:
        """Returns the task as A2A JSON, after loading its large values and what it waits for."""
        # Without the journal, the history would be incomplete, so leave it out.
        task = task if with_history and not task.journal_deleted else replace(task, args=None)
        task = await blobs.load_task(self._client.engine, task)
        journal = await self._journal(task) if with_history else []
        if task.state is not TaskState.SUSPENDED:
            return model.to_a2a(task, {}, journal)
        (fields,) = await self._client.engine.run(get_checkpoints(shard_of(task.id), [task.id]))
        return model.to_a2a(task, read_wait(task, fields), journal)

    async def _journal(self, task: Task) -> list[Entry]:
        """Reads the task's journal, from which the A2A message history is built.

        That history cannot be built without the task's arguments. So if they were not loaded, this
        returns an empty list.
        """
        return [] if task.args is None else await get_entries(self._client.engine, task.id)

    async def _updates(
        self, task: Task, last: A2AObject, *, until_input: bool
    ) -> AsyncGenerator[A2AObject]:
        """Yields a task's status changes. The result is yielded before the final status."""
        ids = model.ids_of(task)
        async for snapshot in self._client.tasks.follow(task.id):
            shown = await self._show(replace(snapshot, args=None))
            status = shown["status"]
            for artifact in shown.get("artifacts", ()):
                yield {"artifactUpdate": {"artifact": artifact, "lastChunk": True, **ids}}
            if any(status.get(key) != last.get(key) for key in ("state", "message")):
                yield {"statusUpdate": {"status": status, **ids}}
            last = status
            if until_input and status["state"] == model.INPUT_REQUIRED:
                return

    async def _find(self, request: A2AObject, since_ms: int) -> list[ListedTask]:
        """Lists the caller's tasks on this agent that match the filters, latest change first."""
        tasks: dict[str, ListedTask] = {}
        cursor = None
        while cursor != b"0":
            call = calls.list_tasks(self._owner, cursor or b"0")
            cursor, page = await self._client.engine.run(call)
            tasks |= {listed.id: listed for listed in page}
        return [
            listed
            for listed in sorted(tasks.values(), reverse=True)
            if request.get("contextId") in (None, listed.context_id)
            and request.get("status") in (None, listed.state)
            and listed.since_ms >= since_ms
        ]


def _page_position(task: ListedTask) -> tuple[int, str]:
    return task.since_ms * 1_000_000, task.id  # The A2A SDK's page tokens use nanoseconds.
