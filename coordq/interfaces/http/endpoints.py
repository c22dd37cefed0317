"""The operations of the HTTP API. Each gets the caller's policy, and asks it first."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import quote

from starlette.requests import Request
from starlette.responses import Response

from coordq.base.content_hash import digest
from coordq.base.ids import as_id, new_id
from coordq.errors import Conflict, TaskCancelled, TaskFailed, TaskNotFound, WaitTimeout
from coordq.interfaces.http import idempotency, model
from coordq.interfaces.http.event_stream import (
    EventStreamResponse,
    error_stream_response,
    format_event,
)
from coordq.interfaces.http.openapi import make_document
from coordq.interfaces.http.problems import to_json
from coordq.interfaces.policy.api import CallerPolicy
from coordq.interfaces.policy.reporting import public_task_error
from coordq.work.tasks.blobs.model import BlobReference
from coordq.work.tasks.calls import approvals_and_signals
from coordq.work.tasks.model import Task, TaskState


async def enqueue(policy: CallerPolicy, request: Request) -> Response:
    """`POST /tasks/NAME`. The status is 200 if the task has ended, and 202 if not."""
    name = request.path_params["name"]
    wait_s = model.read_wait(request)
    key = model.read_idempotency_key(request)
    body = await model.read_body(request, model.EnqueueBody)
    if key is None:
        task_id = (await policy.enqueue(name, body.args, body.options)).id
    else:
        task_id = await idempotency.enqueue_once(policy, name, body, key)
    request.path_params["id"] = task_id  # for the log
    try:
        task = await _get_after_wait(policy, task_id, wait_s)
    except TaskNotFound:  # an idempotency key or a unique key has outlived its task
        return _json({"id": task_id, "name": name, "state": model.EXPIRED})
    headers = {"Location": f"{_prefix(request)}/tasks/{task_id}"}
    return _json(await _describe(policy, task), 200 if task.state.ended else 202, headers)


async def get(policy: CallerPolicy, request: Request) -> Response:
    """`GET /tasks/ID`."""
    wait_s = model.read_wait(request)
    task = await policy.get_task(request.path_params["id"])
    if wait_s and not task.state.ended:
        task = await _get_after_wait(policy, task.id, wait_s)
    return _json(await _describe(policy, task))


async def stream(policy: CallerPolicy, request: Request) -> Response:
    """`GET /tasks/ID/stream`. The id of an event is the cursor of its item."""
    try:
        task = await policy.get_task(request.path_params["id"])
    except ConnectionError as error:
        if "text/event-stream" not in request.headers.get("accept", ""):
            raise
        # An EventSource gives up for good at the status 503, but reconnects after an event.
        return error_stream_response(error)
    items = policy.client.tasks.stream(task.id, after=request.headers.get("last-event-id"))

    async def events() -> AsyncGenerator[bytes]:
        async for item in items:
            data: dict[str, Any] = {"step": item.step, "index": item.index}
            if item.kind == "chunk":
                data["chunk"] = item.chunk
            elif item.kind == "end":
                data = await _describe(policy, await policy.get_task(task.id))
            yield format_event(item.kind, data, item.cursor)

    return EventStreamResponse(events())


async def cancel(policy: CallerPolicy, request: Request) -> Response:
    """`POST /tasks/ID/cancel`. The status is 202 while a worker has yet to stop the task."""
    body = await model.read_body(request, model.CancelBody)
    cancellation = await policy.cancel(request.path_params["id"], body.reason)
    task = await policy.get_task(cancellation.id)
    return _json(await _describe(policy, task), 200 if task.state.ended else 202)


async def approve(policy: CallerPolicy, request: Request) -> Response:
    """`POST /tasks/ID/approve`."""
    body = await model.read_body(request, model.ApproveBody)
    await policy.answer_approval(request.path_params["id"], approved=True, **dict(body))
    return Response(status_code=204)


async def reject(policy: CallerPolicy, request: Request) -> Response:
    """`POST /tasks/ID/reject`."""
    body = await model.read_body(request, model.RejectBody)
    await policy.answer_approval(request.path_params["id"], approved=False, **dict(body))
    return Response(status_code=204)


async def signal_task(policy: CallerPolicy, request: Request) -> Response:
    """`POST /tasks/ID/signals/NAME`."""
    task_id = as_id(request.path_params["id"])
    name = request.path_params["name"]
    key = model.read_idempotency_key(request) or new_id()
    body = await model.read_body(request, model.TaskSignalBody)
    await policy.check_signal(name, task_id)
    nonce = digest(idempotency.key_of_caller(policy.caller, key), task_id, body.value)
    call = approvals_and_signals.signal_task(
        task_id, name, body.value, nonce=nonce, keep_s=idempotency.KEEP_S
    )
    if not await policy.client.engine.run(call):
        raise Conflict(
            f"Task {task_id} does not wait for the signal {name!r} now, so it was not sent. Send "
            "it again when the task is suspended.",
            id=task_id,
        )
    return Response(status_code=204)


async def signal(policy: CallerPolicy, request: Request) -> Response:
    """`POST /signals/NAME`."""
    name = request.path_params["name"]
    body = await model.read_body(request, model.SignalBody)
    await policy.check_signal(name)
    if key := model.read_idempotency_key(request):
        woken = await idempotency.signal_once(policy, name, body, key)
    else:
        woken = await policy.client.tasks.signal(name, body.value, ttl=body.ttl)
    return _json({"woken": woken})


async def openapi(policy: CallerPolicy, request: Request) -> Response:
    """`GET /openapi.json`."""
    return _json(make_document(policy.caller, await policy.definitions(), _prefix(request)))


async def _get_after_wait(policy: CallerPolicy, task_id: str, wait_s: float) -> Task:
    if wait_s:
        with suppress(WaitTimeout, TaskFailed, TaskCancelled):  # the task's state says it
            await policy.client.tasks.result(task_id, timeout=wait_s)
    return await policy.get_task(task_id)


async def _describe(policy: CallerPolicy, task: Task) -> dict[str, Any]:
    """Returns a task as a caller sees it: without arguments, tracebacks and names of workers."""
    tasks = policy.client.tasks
    shown: dict[str, Any] = {"id": task.id, "name": task.name, "state": task.state}
    if task.state is TaskState.SUCCEEDED:
        is_in_blob_store = isinstance(task.result, BlobReference)
        shown["result"] = await tasks.result(task.id) if is_in_blob_store else task.result
    elif task.state.ended:
        if error := public_task_error(task):
            shown["error"] = {name: text for name, text in error._asdict().items() if text}
    elif task.progress:
        shown["progress"] = task.progress
    if task.state is TaskState.SUSPENDED:
        shown["approvals"] = [
            {"id": asked.id, "key": asked.key, "proposal": asked.proposal}
            for asked in await tasks.approvals(task.id)
        ]
    return shown


def _prefix(request: Request) -> str:
    return quote(request.scope.get("root_path", ""))


def _json(value: Any, status: int = 200, headers: Mapping[str, str] | None = None) -> Response:
    all_headers = {"Cache-Control": "no-store", **(headers or {})}
    return Response(to_json(value) + "\n", status, all_headers, "application/json")
