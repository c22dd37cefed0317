"""Connects the SDK to the operations, which take and return JSON."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing, contextmanager
from typing import Any, NoReturn

from a2a import types as a2a
from a2a.server.context import ServerCallContext
from a2a.server.events import Event
from a2a.server.request_handlers import RequestHandler
from a2a.utils import errors as a2a_errors
from a2a.utils import task as task_utils
from a2a.utils.constants import DEFAULT_LIST_TASKS_PAGE_SIZE as PAGE_SIZE
from a2a.utils.proto_utils import validate_proto_required_fields
from google.protobuf.json_format import MessageToDict, ParseDict, SerializeToJsonError

from coordq.interfaces.a2a.model import NOT_DATA, A2AFailure, A2AObject, failure_for
from coordq.interfaces.a2a.operations import NO_PUSH, AgentOperations
from coordq.interfaces.policy.reporting import code_of, log_call


class AgentRequestHandler(RequestHandler):
    """Serves all agents. `context.state` has the request's `owner` and `url`."""

    def __init__(self, queue: str) -> None:
        self._queue = queue

    async def on_message_send(self, params: Any, context: ServerCallContext) -> a2a.Task:
        with self._request(params, context) as agent:
            return _task(await agent.send(_json(params)), params.configuration)

    async def on_message_send_stream(
        self, params: Any, context: ServerCallContext
    ) -> AsyncGenerator[Event]:
        with self._request(params, context) as agent:
            async with aclosing(agent.stream(_json(params))) as events:
                yield _task((await anext(events))["task"], getattr(params, "configuration", None))
                async for event in events:
                    update = ParseDict(event, a2a.StreamResponse())
                    yield getattr(update, update.WhichOneof("payload"))

    on_subscribe_to_task = on_message_send_stream

    async def on_get_task(self, params: Any, context: ServerCallContext) -> a2a.Task:
        with self._request(params, context) as agent:
            return _task(await agent.get(params.id), params)

    async def on_cancel_task(self, params: Any, context: ServerCallContext) -> a2a.Task:
        with self._request(params, context) as agent:
            return _task(await agent.cancel(params.id), None)

    async def on_list_tasks(self, params: Any, context: ServerCallContext) -> a2a.ListTasksResponse:
        with self._request(params, context) as agent:
            size = params.page_size if params.HasField("page_size") else PAGE_SIZE
            task_utils.validate_page_size(size)
            cursor = task_utils.decode_list_tasks_cursor(params.page_token)
            if params.page_token and not cursor:
                raise A2AFailure("The pageToken is not one of a previous page.")
            after = cursor.sort_key()[1:] if cursor else None
            since = params.status_timestamp_after.ToMilliseconds()
            page, last = await agent.list_page(_json(params), size, since_ms=since, after=after)
            tasks = [_task(task, params) for task in page.pop("tasks")]
            response = ParseDict(page, a2a.ListTasksResponse(tasks=tasks))
            if last:
                cursor = task_utils.ListTasksCursor(*last)
                response.next_page_token = task_utils.encode_list_tasks_cursor(cursor)
            return response

    async def _refuse_push(self, params: Any, context: ServerCallContext) -> NoReturn:
        raise a2a_errors.PushNotificationNotSupportedError(NO_PUSH)

    on_create_task_push_notification_config = on_get_task_push_notification_config = _refuse_push
    on_list_task_push_notification_configs = on_delete_task_push_notification_config = _refuse_push

    async def on_get_extended_agent_card(
        self, params: Any, context: ServerCallContext
    ) -> a2a.AgentCard:
        with self._request(params, context) as agent:
            return ParseDict(await agent.extended_card(context.state["url"]), a2a.AgentCard())

    @contextmanager
    def _request(self, params: Any, context: ServerCallContext) -> Iterator[AgentOperations]:
        """Checks and logs a request, and turns the errors of coordq into those of the SDK."""
        owner = context.state["owner"]
        method = type(params).__name__.removesuffix("Request")
        outcome = "ok"
        try:
            operations = AgentOperations(owner, method, self._queue)
            validate_proto_required_fields(params)
            if hasattr(settings := getattr(params, "configuration", params), "history_length"):
                task_utils.validate_history_length(settings)
            yield operations
        except a2a_errors.A2AError as error:
            outcome = type(error).__name__
            raise
        except Exception as error:  # noqa: BLE001 - the SDK would send its text to the caller
            failure = failure_for(error, owner.agent)
            outcome = failure.kind if failure is error else code_of(error)
            raise getattr(a2a_errors, failure.kind)(str(failure), failure.data) from None
        finally:
            about = {"id": params.id} if hasattr(params, "id") else {}
            log_call(owner.policy.caller, method, outcome, agent=owner.agent, **about)


def _json(params: Any) -> A2AObject:
    try:
        return dict(MessageToDict(params))
    except (SerializeToJsonError, ValueError):  # for NaN and infinity
        raise A2AFailure(NOT_DATA) from None


def _task(shown: A2AObject, settings: task_utils.HistoryLengthConfig | None) -> a2a.Task:
    return task_utils.apply_history_length(ParseDict(shown, a2a.Task()), settings)
