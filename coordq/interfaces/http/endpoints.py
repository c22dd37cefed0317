"""The operations of the HTTP API. Each checks the caller's policy before it acts."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from coordq import errors
from coordq.base.content_hash import digest
from coordq.base.ids import as_id, new_id
from coordq.interfaces.http import idempotency, model
from coordq.interfaces.http.event_stream import error_stream_response, json_event, stream_response
from coordq.interfaces.http.model import APIRequest, CallerDisconnected
from coordq.interfaces.http.openapi import make_document
from coordq.interfaces.http.problems import problem_response, response_for
from coordq.interfaces.http_server import HTTPResponse, run_until_disconnect, to_json
from coordq.interfaces.policy import job_stream
from coordq.interfaces.policy.api import CallerPolicy
from coordq.interfaces.policy.reporting import code_of, log_call, public_task_error
from coordq.interfaces.policy.tokens import Caller, permission_denied
from coordq.work.tasks.blobs.api import load_value
from coordq.work.tasks.calls import approvals_and_signals
from coordq.work.tasks.model import Task, TaskState

if TYPE_CHECKING:
    from sse_starlette import ServerSentEvent
    from starlette.types import ASGIApp

    from coordq.client import AsyncClient
    from coordq.work.jobs.api import AsyncJob

Operation = Callable[[CallerPolicy, APIRequest], Awaitable["ASGIApp"]]


async def answer(client: AsyncClient, operation: Operation, request: APIRequest) -> ASGIApp:
    """Runs and logs an operation for the request's caller, and converts errors to responses."""
    caller = request.scope.get("coordq.caller")
    if not isinstance(caller, Caller):
        log_call(None, operation.__name__, "invalid-token")
        message = "The request is not authenticated."
        return problem_response(401, "invalid-token", message, {"WWW-Authenticate": "Bearer"})
    outcome = "ok"
    try:
        _check_csrf(request)
        response = await operation(CallerPolicy(client, caller), request)
    except CallerDisconnected:
        return HTTPResponse(400)
    except Exception as error:  # noqa: BLE001 - it is logged under an id
        outcome = code_of(error)
        response = response_for(error)
    log_call(caller, operation.__name__, outcome, **request.path_params)
    return response


def _check_csrf(request: APIRequest) -> None:
    """Rejects a POST from a web page unless its content type is JSON.

    This prevents CSRF in applications that authenticate callers with a cookie. Browsers let another
    site send the JSON content type only if CORS allows it.
    """
    is_from_page = request.scope["method"] == "POST" and "origin" in request.headers
    media_type, _, _ = request.headers.get("content-type", "").partition(";")
    if is_from_page and media_type.strip().lower() != "application/json":
        raise permission_denied("A web page has to send `Content-Type: application/json`.")


async def enqueue(policy: CallerPolicy, request: APIRequest) -> ASGIApp:
    """`POST /tasks/NAME`. The status is 200 if the task has ended, and 202 if not."""
    name = request.path_params["name"]
    wait_s = request.read_wait()
    key = request.read_idempotency_key()
    body = await request.read_body(model.EnqueueBody)
    if body.signal is not None:
        own_key = key and idempotency.key_of_caller(policy.caller, key)
        handle = await policy.signal_with_start(
            (name, body.args, body.options), body.signal.name, body.signal.value, key=own_key
        )
        task_id = handle.id
    elif key is None:
        task_id = (await policy.enqueue(name, body.args, body.options)).id
    else:
        task_id = await idempotency.enqueue_once(policy, name, body, key)
    request.path_params["id"] = task_id  # This adds the ID to the access log.
    try:
        task = await _get_after_wait(policy, request, task_id, wait_s)
    # The idempotency key or unique key refers to an earlier task that has expired.
    except errors.TaskNotFound:
        return _json({"id": task_id, "name": name, "state": model.EXPIRED})
    headers = {"Location": f"{request.prefix}/tasks/{task_id}"}
    return _json(await _describe(policy, task), 200 if task.state.ended else 202, headers)


async def get(policy: CallerPolicy, request: APIRequest) -> ASGIApp:
    """`GET /tasks/ID`."""
    wait_s = request.read_wait()
    task = await policy.get_task(request.path_params["id"])
    if wait_s and not task.state.ended:
        task = await _get_after_wait(policy, request, task.id, wait_s)
    return _json(await _describe(policy, task))


async def stream(policy: CallerPolicy, request: APIRequest) -> ASGIApp:
    """`GET /tasks/ID/stream`: sends a task's output, or its job's stream, as server-sent events.

    Each event's ID is a cursor, which a client can send as `Last-Event-ID` to resume the stream.
    """
    subject_id, after = request.path_params["id"], request.headers.get("last-event-id")
    try:
        if request.read_job_flag():
            return _stream_job(policy, await policy.get_job(subject_id), after)
        task = await policy.get_task(subject_id)
    except ConnectionError as error:
        if "text/event-stream" not in request.headers.get("accept", ""):
            raise
        # Report the failure as an error event instead of a 503. A browser's EventSource gives up
        # after a 503, but reconnects after an error event.
        return error_stream_response(error)
    items = policy.client.tasks.stream(task.id, after=after)

    async def events() -> AsyncGenerator[ServerSentEvent]:
        async for item in items:
            data: dict[str, Any] = {"step": item.step, "index": item.index}
            if item.kind == "chunk":
                data["chunk"] = item.chunk
            elif item.kind == "end":
                data = await _describe(policy, await policy.get_task(task.id))
            yield json_event(item.kind, data, item.cursor)

    return stream_response(events())


def _stream_job(policy: CallerPolicy, job: AsyncJob, after: str | None) -> ASGIApp:
    items = job.stream(after=after)

    async def events() -> AsyncGenerator[ServerSentEvent]:
        async for item in items:
            if item.kind == "end":
                task = await policy.find_task(job.id)
                data = (
                    await _describe(policy, task) if task else {"id": job.id, "state": item.state}
                )
                yield json_event(item.kind, data, item.cursor)
            elif job_stream.may_see_item(policy.caller, job.id, item):
                yield json_event(item.kind, job_stream.describe_item(item), item.cursor)

    return stream_response(events())


async def cancel(policy: CallerPolicy, request: APIRequest) -> ASGIApp:
    """`POST /tasks/ID/cancel`. The status is 202 while a worker has yet to stop the task."""
    body = await request.read_body(model.CancelBody)
    cancellation = await policy.cancel(request.path_params["id"], body.reason)
    task = await policy.get_task(cancellation.id)
    return _json(await _describe(policy, task), 200 if task.state.ended else 202)


async def get_job(policy: CallerPolicy, request: APIRequest) -> ASGIApp:
    """`GET /tasks/ID/job`."""
    return _json(await _describe_job(policy, await policy.get_job(request.path_params["id"])))


async def cancel_job(policy: CallerPolicy, request: APIRequest) -> ASGIApp:
    """`POST /tasks/ID/job/cancel`."""
    body = await request.read_body(model.CancelBody)
    job = await policy.cancel_job(request.path_params["id"], body.reason)
    return _json(await _describe_job(policy, job))


async def approve(policy: CallerPolicy, request: APIRequest) -> ASGIApp:
    """`POST /tasks/ID/approve`."""
    body = await request.read_body(model.ApproveBody)
    await policy.answer_approval(request.path_params["id"], approved=True, **dict(body))
    return HTTPResponse(204)


async def reject(policy: CallerPolicy, request: APIRequest) -> ASGIApp:
    """`POST /tasks/ID/reject`."""
    body = await request.read_body(model.RejectBody)
    await policy.answer_approval(request.path_params["id"], approved=False, **dict(body))
    return HTTPResponse(204)


async def signal_task(policy: CallerPolicy, request: APIRequest) -> ASGIApp:
    """`POST /tasks/ID/signals/NAME`."""
    task_id = as_id(request.path_params["id"])
    name = request.path_params["name"]
    key = request.read_idempotency_key() or new_id()
    body = await request.read_body(model.TaskSignalBody)
    await policy.check_signal(name, task_id)
    nonce = digest(idempotency.key_of_caller(policy.caller, key), task_id, body.value)
    call = approvals_and_signals.signal_task(
        task_id, name, body.value, nonce=nonce, keep_s=idempotency.KEEP_S
    )
    if not await policy.client.engine.run(call):
        raise errors.Conflict(
            f"Task {task_id} does not wait for the signal {name!r} now, so it was not sent. Send "
            "it again when the task is suspended.",
            id=task_id,
        )
    return HTTPResponse(204)


async def signal(policy: CallerPolicy, request: APIRequest) -> ASGIApp:
    """`POST /signals/NAME`."""
    name = request.path_params["name"]
    body = await request.read_body(model.SignalBody)
    await policy.check_signal(name)
    if key := request.read_idempotency_key():
        woken = await idempotency.signal_once(policy, name, body, key)
    else:
        woken = await policy.client.tasks.signal(name, body.value, ttl=body.ttl)
    return _json({"woken": woken})


async def openapi(policy: CallerPolicy, request: APIRequest) -> ASGIApp:
    """`GET /openapi.json`."""
    return _json(make_document(policy.caller, await policy.definitions(), request.prefix))


async def _get_after_wait(
    policy: CallerPolicy, request: APIRequest, task_id: str, wait_s: float
) -> Task:
    # Ignore a timeout, failure or cancellation. The state of the returned task shows what happened.
    if wait_s:
        with suppress(errors.WaitTimeout, errors.TaskFailed, errors.TaskCancelled):
            result = policy.client.tasks.result(task_id, timeout=wait_s)
            await run_until_disconnect(request.receive, result)
    return await policy.get_task(task_id)


async def _describe(policy: CallerPolicy, task: Task) -> dict[str, Any]:
    """Returns a task as a caller sees it: without arguments, tracebacks and names of workers."""
    shown: dict[str, Any] = {"id": task.id, "name": task.name, "state": task.state}
    if task.state is TaskState.SUCCEEDED:
        shown["result"] = await load_value(policy.client.engine, task.result)
    elif task.state.ended:
        if error := public_task_error(task):
            shown["error"] = {name: text for name, text in error._asdict().items() if text}
    elif task.progress:
        shown["progress"] = task.progress
    if task.state is TaskState.SUSPENDED:
        shown["approvals"] = [
            {"id": asked.id, "key": asked.key, "proposal": asked.proposal}
            for asked in await policy.client.tasks.approvals(task.id)
            if asked.task_id == task.id
        ]
    return shown


async def _describe_job(policy: CallerPolicy, job: AsyncJob) -> dict[str, Any]:
    """Returns a job with its totals, and the details of the tasks that the caller may see."""
    status = await job.status()
    visible = [task for task in status.tasks + status.failed_tasks if policy.may_see(task)]
    bill = await job.cost(by=["agent", "task", "model"])
    return {
        "id": job.id,
        "cancelled": status.cancel_reason is not None,
        "unfinished": status.unfinished,
        "failed": status.failed,
        "tasks": [await _describe(policy, task) for task in visible],
        "cost": bill.cost,
        "tokens": bill.tokens,
        "costs": [
            {name: getattr(group, name) for name in ("agent", "task", "model", "cost", "tokens")}
            for group in bill.groups
            if policy.caller.has_task(group.task or "")
        ],
    }


def _json(value: Any, status: int = 200, headers: Mapping[str, str] | None = None) -> HTTPResponse:
    usual = {"Content-Type": "application/json", "Cache-Control": "no-store"}
    return HTTPResponse(status, to_json(value) + "\n", {**usual, **(headers or {})})


ROUTES: Final[tuple[tuple[str, str, Operation], ...]] = (
    ("POST", "/tasks/{name}", enqueue),
    ("GET", "/tasks/{id}", get),
    ("GET", "/tasks/{id}/stream", stream),
    ("POST", "/tasks/{id}/cancel", cancel),
    ("GET", "/tasks/{id}/job", get_job),
    ("POST", "/tasks/{id}/job/cancel", cancel_job),
    ("POST", "/tasks/{id}/approve", approve),
    ("POST", "/tasks/{id}/reject", reject),
    ("POST", "/tasks/{id}/signals/{name}", signal_task),
    ("POST", "/signals/{name}", signal),
    ("GET", "/openapi.json", openapi),
)
