"""The operations of A2A. An A2A task is a coordq task, so the handler has no state of its own."""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing, contextmanager, suppress
from dataclasses import replace
from typing import Any, Final, NoReturn

from a2a import types as a2a
from a2a.server.context import ServerCallContext
from a2a.server.events import Event
from a2a.server.request_handlers import RequestHandler
from a2a.utils import errors as a2a_errors
from a2a.utils import task as task_utils
from a2a.utils.constants import DEFAULT_LIST_TASKS_PAGE_SIZE as PAGE_SIZE
from a2a.utils.proto_utils import validate_proto_required_fields

from coordq.base.ids import as_id, is_id, shard_of
from coordq.base.wording import warn_once
from coordq.client import AsyncClient
from coordq.errors import (
    AgentNotFound,
    CoordqError,
    InvalidInput,
    InvalidOption,
    NotFound,
    TaskNotFound,
    UnrecognizedData,
    WaitTimeout,
)
from coordq.fleet.agents.directory import AgentView
from coordq.interfaces.a2a import calls, model
from coordq.interfaces.a2a.calls import ListedTask, Owner
from coordq.interfaces.a2a.output import with_output
from coordq.interfaces.policy.api import CallerPolicy
from coordq.interfaces.policy.reporting import log_call, public_error
from coordq.interfaces.policy.routing import fits, read_routing
from coordq.interfaces.policy.tokens import LOCAL_CALLER
from coordq.work.claims.calls import address_of
from coordq.work.explain.sentences import read_wait
from coordq.work.tasks.blobs import api as blobs
from coordq.work.tasks.calls.task_data import get_checkpoints
from coordq.work.tasks.catalog.cache import AsyncCatalogCache
from coordq.work.tasks.catalog.model import TaskDefinition
from coordq.work.tasks.model import Task, TaskState, task_not_found
from coordq.work.tasks.option_values import CAPABILITIES_MAX
from coordq.work.tasks.payload import dump_args

ID_MAX: Final = 200
"""Characters of a message id or a context id."""
CANCEL_WAIT_S: Final = 4.0
"""How long CancelTask waits for a running task to stop. The SDK's client waits 5 seconds."""
_NO_PUSH: Final = "coordq sends no push notifications. Use SubscribeToTask or GetTask."
_log: Final = logging.getLogger("coordq.a2a")


class AgentRequestHandler(RequestHandler):
    """Serves all agents. `context.state` has the request's `agent`, `url` and `policy`."""

    def __init__(self, client: AsyncClient, queue: str) -> None:
        self._client = client
        self._queue = queue

    async def on_message_send(
        self, params: a2a.SendMessageRequest, context: ServerCallContext
    ) -> a2a.Task:
        with self._request(params, context, writes=True) as owner:
            task = await self._accept(owner, params)
            if not params.configuration.return_immediately:
                async for _ in self._updates(task, None, until_input=True):
                    pass
                task = await self._get(owner, task.id)
            return task_utils.apply_history_length(await self._show(task), params.configuration)

    async def on_message_send_stream(
        self, params: a2a.SendMessageRequest, context: ServerCallContext
    ) -> AsyncGenerator[Event]:
        with self._request(params, context, writes=True) as owner:
            task = await self._accept(owner, params)
            # The outcome of a fast task arrives in updates, like that of a slow one.
            running = replace(task, state=TaskState.RUNNING, result=None)
            first = model.to_a2a(running, {})
            yield task_utils.apply_history_length(first, params.configuration)
            updates = self._updates(task, first.status, until_input=True)
            async with aclosing(with_output(self._client, task, updates)) as events:
                async for event in events:
                    yield event

    async def on_subscribe_to_task(
        self, params: a2a.SubscribeToTaskRequest, context: ServerCallContext
    ) -> AsyncGenerator[Event]:
        with self._request(params, context) as owner:
            task = await self._get(owner, params.id)
            if task.state.ended:
                raise a2a_errors.UnsupportedOperationError(
                    f"Task {task.id} has ended. Read it with GetTask."
                )
            first = await self._show(task)
            yield first
            updates = self._updates(task, first.status, until_input=False)
            async with aclosing(with_output(self._client, task, updates)) as events:
                async for event in events:
                    yield event

    async def on_get_task(self, params: a2a.GetTaskRequest, context: ServerCallContext) -> a2a.Task:
        with self._request(params, context) as owner:
            task_utils.validate_history_length(params)
            task = await self._get(owner, params.id)
            return task_utils.apply_history_length(await self._show(task), params)

    async def on_cancel_task(
        self, params: a2a.CancelTaskRequest, context: ServerCallContext
    ) -> a2a.Task:
        with self._request(params, context, writes=True) as owner:
            task = await self._get(owner, params.id)
            if not task.state.ended:
                await self._client.tasks.cancel(task.id, reason=f"cancelled by {owner.caller}")
                with suppress(WaitTimeout):
                    async for _ in self._client.tasks.follow(task.id, timeout=CANCEL_WAIT_S):
                        pass
                task = await self._get(owner, task.id)
                if task.state not in (TaskState.SUCCEEDED, TaskState.FAILED):
                    return await self._show(task)
            raise a2a_errors.TaskNotCancelableError(f"Task {task.id} has ended already.")

    async def on_list_tasks(
        self, params: a2a.ListTasksRequest, context: ServerCallContext
    ) -> a2a.ListTasksResponse:
        with self._request(params, context) as owner:
            size = params.page_size if params.HasField("page_size") else PAGE_SIZE
            task_utils.validate_page_size(size)
            task_utils.validate_history_length(params)
            after = task_utils.decode_list_tasks_cursor(params.page_token)
            if params.page_token and not after:
                raise a2a_errors.InvalidParamsError("The pageToken is not one of a previous page.")
            matches = await self._find(owner, params)
            response = a2a.ListTasksResponse(page_size=size, total_size=len(matches))
            if after:
                matches = [
                    listed for listed in matches if _cursor(listed).sort_key() < after.sort_key()
                ]
            if len(matches) > size:
                last = _cursor(matches[size - 1])
                response.next_page_token = task_utils.encode_list_tasks_cursor(last)
            for listed in matches[:size]:
                with suppress(TaskNotFound, UnrecognizedData):  # it has just expired, or is damaged
                    task = await self._get(owner, listed.id)
                    task = task if params.include_artifacts else replace(task, result=None)
                    shown = await self._show(task)
                    response.tasks.append(task_utils.apply_history_length(shown, params))
            return response

    async def _refuse_push(self, params: Any, context: ServerCallContext) -> NoReturn:
        raise a2a_errors.PushNotificationNotSupportedError(_NO_PUSH)

    on_create_task_push_notification_config = on_get_task_push_notification_config = _refuse_push
    on_list_task_push_notification_configs = on_delete_task_push_notification_config = _refuse_push

    async def on_get_extended_agent_card(
        self, params: Any, context: ServerCallContext
    ) -> a2a.AgentCard:
        with self._request(params, context) as owner:
            if owner.policy.caller is LOCAL_CALLER:  # without tokens, the first card has it all
                raise a2a_errors.UnsupportedOperationError("The agent has no extended card.")
            agent, skills = await find_agent(owner.policy, owner.agent)
            return model.make_card(agent, skills, context.state["url"], needs_token=True)

    @contextmanager
    def _request(
        self, params: Any, context: ServerCallContext, *, writes: bool = False
    ) -> Iterator[Owner]:
        """Checks and logs a request, and turns the errors of coordq into those of A2A."""
        agent = context.state["agent"]
        policy: CallerPolicy = context.state["policy"]
        outcome = "ok"
        try:
            policy.require("write" if writes else "read")
            validate_proto_required_fields(params)
            yield Owner(agent, policy)
        except a2a_errors.A2AError as error:
            outcome = type(error).__name__
            raise
        except Exception as error:  # noqa: BLE001 - the SDK would send its text to the caller
            outcome = error.code if isinstance(error, CoordqError) else "bug"
            raise _to_a2a_error(error, agent) from None
        finally:
            about = {"id": params.id} if hasattr(params, "id") else {}
            method = type(params).__name__.removesuffix("Request")
            log_call(policy.caller, method, outcome, agent=agent, **about)

    async def _accept(self, owner: Owner, params: a2a.SendMessageRequest) -> Task:
        """Starts a task, or continues the one that the message names."""
        message = params.message
        task_utils.validate_history_length(params.configuration)
        if params.configuration.HasField("task_push_notification_config"):
            raise a2a_errors.PushNotificationNotSupportedError(_NO_PUSH)
        if max(len(message.message_id), len(message.context_id)) > ID_MAX:
            raise a2a_errors.InvalidParamsError(
                f"A messageId or contextId may have at most {ID_MAX} characters."
            )
        arguments = model.read_arguments(message)
        if message.task_id:
            await self._send_input(owner, message, arguments)
            return await self._get(owner, message.task_id)
        task_id = await self._start(owner, params, arguments)
        return await self._get(owner, task_id)

    async def _start(
        self, owner: Owner, params: a2a.SendMessageRequest, arguments: dict[str, Any]
    ) -> str:
        """Enqueues the task of a message, and returns its id. A repeat gets the same task."""
        message = params.message
        agent, skills = await find_agent(owner.policy, owner.agent)
        skill = model.choose_skill(agent, skills, params)
        ignored = {}
        if model.has_spare_text(message, skills[skill]):
            del arguments["text"]
            ignored = {model.IGNORED: "text"}
        routing = self._routing(agent, skills[skill])
        await self._refuse_ordered_limits(skills[skill])
        await self._warn_of_lookalikes(agent, skill, routing)
        options = await owner.policy.prepare(skill, arguments, **routing)
        dump_args(skill, arguments)  # refuses them before anything is written
        reserve = calls.reserve_task(owner, message, skill, arguments)
        task_id = await self._client.engine.run(reserve)
        await self._client.tasks.enqueue(
            skill,
            arguments,
            id=task_id,
            headers={
                model.AGENT: owner.agent,
                model.CALLER: owner.caller,
                model.CONTEXT_ID: message.context_id or task_id,
                model.MESSAGE_ID: message.message_id,
                **ignored,
            },
            **options,
        )
        log_call(owner.policy.caller, "enqueue", name=skill, id=task_id)
        return task_id

    async def _warn_of_lookalikes(
        self, agent: AgentView, skill: str, routing: dict[str, Any]
    ) -> None:
        """Tells the operator of other agents that can get this message, since they fit as well."""
        wanted = read_routing(routing)
        for other in await AsyncCatalogCache(self._client.engine).declarations(skill):
            if other.is_live and other.agent != agent.name and fits(other, wanted):
                warn_once(
                    _log,
                    f"A2A messages to agent {agent.name} may be handled by agent {other.agent}, "
                    f"which has a task {skill} too. To prevent that, give them different roles",
                )

    async def _refuse_ordered_limits(self, definition: TaskDefinition | None) -> None:
        """Refuses every caller, although the tasks of some would be on the right shard."""
        if definition is None or self._client.engine.shards == 1:
            return
        for slot in definition.options.get("limits", ()):
            with suppress(NotFound):
                view = await self._client.limits.get(slot.partition(":")[0])
                if view.limit is not None and view.limit.ordered:
                    raise InvalidInput(
                        "This skill cannot be called over A2A in a namespace with several shards: "
                        "its ordered limit needs a certain shard, but a caller's tasks stay "
                        "together. Offer a skill that spawns it.",
                        code="cannot-order",
                    )

    def _routing(self, agent: AgentView, definition: TaskDefinition | None) -> dict[str, Any]:
        """Returns the options that bring a task to this agent, and keep it with its caller."""
        declared = definition.options if definition else {}
        options: dict[str, Any] = {
            "queue": self._queue,
            "role": agent.role,
            "capabilities": tuple(sorted(agent.capabilities)[:CAPABILITIES_MAX]),
        }
        options |= {name: declared[name] for name in options if declared.get(name)}
        record = self._client.agents.directory.entry(agent.name)
        if record and not record.hosted:  # other agents can give themselves the same profile
            options |= {"role": "", "capabilities": (address_of(agent.name),)}
        if declared.get("unique"):  # the task with that key may belong to another caller
            if declared.get("on_duplicate", "return") not in {"return", "reject", "throttle"}:
                raise InvalidOption(
                    "This skill cannot be called over A2A: with its options `unique` and "
                    "`on_duplicate`, a message could replace that of another caller.",
                    option="on_duplicate",
                )
            if self._client.engine.shards > 1:
                raise InvalidOption(
                    "This skill cannot be called over A2A in a namespace with several shards: its "
                    "option `unique` needs a certain shard, but a caller's tasks stay together.",
                    option="unique",
                )
            options["on_duplicate"] = "reject"
        return options

    async def _send_input(self, owner: Owner, message: a2a.Message, value: dict[str, Any]) -> None:
        task = await self._get(owner, message.task_id)
        if message.context_id not in ("", task.spec.headers.get(model.CONTEXT_ID)):
            raise a2a_errors.InvalidParamsError(f"Task {task.id} has another contextId.")
        if not await self._client.engine.run(calls.send_input(owner, message, value)):
            why = "has ended" if task.state.ended else "does not wait for a message"
            raise a2a_errors.UnsupportedOperationError(
                f"Task {task.id} {why}. To start a new task, send the message without a taskId. "
                "Approvals can only be given by a person."
            )

    async def _get(self, owner: Owner, task_id: str) -> Task:
        """Returns a task of this owner. Another's task raises TaskNotFound, like a missing one."""
        task_id = as_id(task_id)
        if is_id(task_id) and shard_of(task_id) == owner.shard:
            # The history does not know a task's A2A caller, so it must not explain a missing one.
            task = await owner.policy.find_task(task_id)
            if task is not None:
                headers = task.spec.headers
                owner_of_task = headers.get(model.AGENT), headers.get(model.CALLER)
                if owner_of_task == (owner.agent, owner.caller):
                    return task
        raise task_not_found(task_id[:ID_MAX])

    async def _show(self, task: Task) -> a2a.Task:
        """Converts a task for A2A, after reading its large values and what it waits for."""
        task = await blobs.load_task(self._client.engine, task)
        if task.state is not TaskState.SUSPENDED:
            return model.to_a2a(task, {})
        (fields,) = await self._client.engine.run(get_checkpoints(shard_of(task.id), [task.id]))
        return model.to_a2a(task, read_wait(task, fields))

    async def _updates(
        self, task: Task, last: a2a.TaskStatus | None, *, until_input: bool
    ) -> AsyncGenerator[Event]:
        """Yields each status that differs from the last one, and the result before the end."""
        async for snapshot in self._client.tasks.follow(task.id):
            shown = await self._show(replace(snapshot, args=None))
            status = shown.status
            ids: dict[str, Any] = {"task_id": shown.id, "context_id": shown.context_id}
            for artifact in shown.artifacts:
                yield a2a.TaskArtifactUpdateEvent(artifact=artifact, last_chunk=True, **ids)
            if last is None or (status.state, status.message) != (last.state, last.message):
                yield a2a.TaskStatusUpdateEvent(status=status, **ids)
            last = status
            if until_input and status.state == a2a.TaskState.TASK_STATE_INPUT_REQUIRED:
                return

    async def _find(self, owner: Owner, params: a2a.ListTasksRequest) -> list[ListedTask]:
        """Returns all tasks of an owner that pass the filters, the most recently changed first."""
        tasks: dict[str, ListedTask] = {}
        cursor = None
        while cursor != b"0":
            cursor, page = await self._client.engine.run(calls.list_tasks(owner, cursor or b"0"))
            tasks |= {listed.id: listed for listed in page}
        return [
            listed
            for listed in sorted(tasks.values(), reverse=True)
            if params.context_id in ("", listed.context_id)
            and params.status in (a2a.TaskState.TASK_STATE_UNSPECIFIED, listed.state)
            and listed.since_ms >= params.status_timestamp_after.ToMilliseconds()
        ]


async def find_agent(policy: CallerPolicy, name: str) -> tuple[AgentView, model.Skills]:
    """Returns an agent and its skills. Raises AgentNotFound if the caller may use none of them."""
    agent = await policy.client.agents.get(name)
    if not policy.may_see_agent(agent):
        raise AgentNotFound(no_such_agent(name), name=name)
    return agent, await model.skills_of(policy, agent)


def _to_a2a_error(error: Exception, agent: str) -> a2a_errors.A2AError:
    if isinstance(error, AgentNotFound):  # its message would name agents that are not served
        return a2a_errors.InvalidRequestError(f"agent-not-found: {no_such_agent(agent)}")
    code, message, _ = public_error(error)
    kind: type[a2a_errors.A2AError] = a2a_errors.InternalError
    if code == "permission-denied":
        kind = a2a_errors.InvalidRequestError
    elif isinstance(error, InvalidInput) or code == "unknown-task":
        kind = a2a_errors.InvalidParamsError
    elif isinstance(error, TaskNotFound):
        kind = a2a_errors.TaskNotFoundError
    return kind(f"{code}: {message}", {"code": code})


def no_such_agent(name: str) -> str:
    """Returns the error message for an agent that is not registered, or not served."""
    return f"There is no agent at /agents/{name:.100}. The server's root URL lists its agents."


def _cursor(task: ListedTask) -> task_utils.ListTasksCursor:
    return task_utils.ListTasksCursor(task.since_ms * 1_000_000, task.id)
