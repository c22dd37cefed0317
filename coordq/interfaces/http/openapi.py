"""Builds the OpenAPI 3.1 document, with only the tasks and operations that one caller may use."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

import coordq
from coordq.base.content_hash import short_hash
from coordq.base.names import NAME
from coordq.interfaces.http import model
from coordq.interfaces.http.problems import PROBLEM_TYPE
from coordq.interfaces.policy.tokens import LOCAL_CALLER, Caller
from coordq.work.tasks.model import TaskState
from coordq.work.tasks.options.table import OPTIONS

if TYPE_CHECKING:
    from coordq.work.tasks.catalog.model import TaskDefinition

Schema = dict[str, Any]

_COMPONENTS: Final = "#/components/schemas/"
_LOCAL_DEFINITIONS: Final = "#/$defs/"
_TEXT: Final = {"type": "string"}
_AMOUNT: Final = {"type": "number", "minimum": 0}
_DURATION: Final = {"anyOf": [_AMOUNT, {"type": "string", "examples": ["5m"]}]}
_TEXTS: Final = {"type": "array", "items": _TEXT}
_BY_OPTION_TYPE: Final[dict[str, Schema]] = {
    "str": _TEXT,
    "int": {"type": "integer", "minimum": 1},
    "float": _AMOUNT,
    "Duration": _DURATION,
    "datetime | float": {**_AMOUNT, "description": "The earliest start, as a Unix timestamp."},
    "tuple[str, ...]": _TEXTS,
    "Mapping[str, str]": {"type": "object", "additionalProperties": _TEXT},
}
_TASK: Final = {"$ref": f"{_COMPONENTS}Task"}
_JOB: Final = {"$ref": f"{_COMPONENTS}Job"}
_SPENT: Final = {"cost": _AMOUNT, "tokens": _AMOUNT}


def _object(required: Schema, **optional: Any) -> Schema:
    return {"type": "object", "properties": required | optional, "required": list(required)}


def _task_schema(result: Schema) -> Schema:
    states = {"type": "string", "enum": [*TaskState, model.EXPIRED]}
    return _object(
        {"id": _TEXT, "name": _TEXT, "state": states},
        result=result,
        error=_object({"code": _TEXT, "message": _TEXT}, error_id=_TEXT),
        progress={"type": "object"},
        approvals={"type": "array", "items": _object({"id": _TEXT, "key": _TEXT, "proposal": {}})},
    )


def _option_schemas() -> dict[str, Schema]:
    return {
        name: {**_TEXT, "enum": row.choices} if row.choices else _BY_OPTION_TYPE[row.type]
        for name, row in OPTIONS.items()
        if row.caller != "nothing" and row.type != "Backoff"  # JSON cannot express a Backoff
    }


_COMMON_SCHEMAS: Final = {
    "Task": _task_schema({}),
    "Job": _object(
        {
            "id": _TEXT,
            "cancelled": {"type": "boolean"},
            "unfinished": {"type": "integer"},
            "failed": {"type": "integer"},
            "tasks": {"type": "array", "items": _TASK},
            **_SPENT,
            "costs": {
                "type": "array",
                "items": _object({"agent": _TEXT, "task": _TEXT, "model": _TEXT, **_SPENT}),
            },
        }
    ),
    "Problem": _object(
        {"title": _TEXT, "status": {"type": "integer"}, "code": _TEXT, "detail": _TEXT},
        **dict.fromkeys(("type", "id", "parameter", "option", "scope", "error_id"), _TEXT),
    ),
    "Options": {
        "description": (
            'Times are seconds, or strings such as "5m". A caller cannot exceed what the task'
            " declares."
        ),
        "additionalProperties": False,
        **_object({}, **_option_schemas(), depends_on=_TEXTS),
    },
    "Signal": model.StartSignalBody.model_json_schema(),
}
_ID: Final = {"name": "id", "in": "path", "required": True, "schema": _TEXT}
_SIGNAL_NAME: Final = {
    **_ID,
    "name": "name",
    "schema": {**_TEXT, "pattern": "^" + NAME.pattern.replace(r"\Z", "$")},
}
_WAIT: Final = {
    "name": "wait",
    "in": "query",
    "description": "How many seconds to wait for the task to end.",
    "schema": {**_AMOUNT, "maximum": model.WAIT_MAX_S, "default": 0},
}
_WHOLE_JOB: Final = {
    "name": "job",
    "in": "query",
    "description": "Streams the whole job, which adds the events `start`, `message`, `approval`.",
    "schema": {"type": "boolean", "default": False},
}
_KEY: Final = {
    "name": "Idempotency-Key",
    "in": "header",
    "description": "For 24 hours, repeating the request with this key has no further effect.",
    "schema": {**_TEXT, "minLength": 1, "maxLength": model.KEY_LENGTH_MAX},
}
_LAST_EVENT: Final = {
    "name": "Last-Event-ID",
    "in": "header",
    "description": "Continues after the event with this id.",
    "schema": _TEXT,
}
_DONE: Final = {"204": {"description": "The task continues."}}


def make_document(caller: Caller, definitions: Iterable[TaskDefinition], prefix: str) -> Schema:
    """Returns the OpenAPI document for a caller's tasks. `prefix` is the API's mount path."""
    schemas = dict(_COMMON_SCHEMAS)
    paths = {}
    if caller.can_write:
        for task in definitions:
            paths[f"/tasks/{task.name}"] = {"post": _enqueue_operation(task, schemas)}
        paths |= _writing_paths(caller)
    paths |= _reading_paths()
    if caller.can_approve:
        for verb, body in (("approve", model.ApproveBody), ("reject", model.RejectBody)):
            summary = f"{verb.capitalize()} a task's approval request"
            operation = _operation(f"{verb}_task", summary, [_ID], _DONE, body.model_json_schema())
            paths[f"/tasks/{{id}}/{verb}"] = {"post": operation}
    return {
        "openapi": "3.1.0",
        "info": {"title": "coordq", "version": coordq.__version__},
        "servers": [{"url": prefix or "/"}],
        "security": [] if caller is LOCAL_CALLER else [{"token": []}],
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


def _enqueue_operation(task: TaskDefinition, schemas: Schema) -> Schema:
    """Returns the operation that enqueues a task, and adds the task's models to `schemas`."""
    arguments = _add_component(schemas, f"{task.name}.args", task.arguments_schema)
    result = _add_component(schemas, f"{task.name}.result", task.result_schema)
    body = _object({}, args=arguments, options={"$ref": f"{_COMPONENTS}Options"})
    body["additionalProperties"] = False
    body["properties"]["signal"] = {"$ref": f"{_COMPONENTS}Signal"}
    if task.arguments_schema.get("required"):
        body["required"] = ["args"]
    retry_after = {"description": "Seconds to wait.", "schema": {"type": "integer"}}
    responses = {
        "200": _response("The task has ended.", _task_schema(result)),
        "202": _response("The task is stored, and has not ended yet.", _TASK),
        "429": _problem("The queue is full, or too many requests are open.")
        | {"headers": {"Retry-After": retry_after}},
    }
    summary = task.description.partition("\n")[0] or f"Enqueue {task.name}"
    operation = _operation(f"enqueue_{task.name}", summary, [_WAIT, _KEY], responses, body)
    return operation | {"description": task.description}


def _reading_paths() -> Schema:
    task = {"200": _response("The task, in any state.", _TASK)}
    about_events = "The events `chunk` and `drop`, and then `end` or `error`. Their data is JSON."
    events = {"200": _response(about_events, {}, "text/event-stream")}
    get = _operation("get_task", "Get a task, or wait for its result", [_ID, _WAIT], task)
    stream = _operation(
        "stream_task", "Stream the output of a task", [_ID, _WHOLE_JOB, _LAST_EVENT], events
    )
    job = {"200": _response("Its cost, and its first unfinished and failed tasks.", _JOB)}
    get_job = _operation("get_job", "Get the job of a task", [_ID], job)
    operations = {"/tasks/{id}": get, "/tasks/{id}/stream": stream, "/tasks/{id}/job": get_job}
    return {path: {"get": operation} for path, operation in operations.items()}


def _writing_paths(caller: Caller) -> Schema:
    operations = {
        "/tasks/{id}/cancel": _operation(
            "cancel_task",
            "Cancel a task",
            [_ID],
            {
                "200": _response("The task is cancelled, or had ended before.", _TASK),
                "202": _response("A worker has yet to stop it, or to clean up.", _TASK),
            },
            model.CancelBody.model_json_schema(),
        ),
        "/tasks/{id}/job/cancel": _operation(
            "cancel_job",
            "Cancel all tasks and messages of a task's job",
            [_ID],
            {"200": _response("The job is cancelled. Its tasks may still be stopping.", _JOB)},
            model.CancelBody.model_json_schema(),
        ),
        "/tasks/{id}/signals/{name}": _operation(
            "signal_task",
            "Send a signal to one task that waits for it",
            [_ID, _SIGNAL_NAME, _KEY],
            _DONE,
            model.TaskSignalBody.model_json_schema(),
        ),
    }
    if not caller.is_restricted:
        operations["/signals/{name}"] = _operation(
            "send_signal",
            "Send a signal to all tasks that wait for it",
            [_SIGNAL_NAME, _KEY],
            {"200": _response("How many tasks woke.", _object({"woken": {"type": "integer"}}))},
            model.SignalBody.model_json_schema(),
        )
    return {path: {"post": operation} for path, operation in operations.items()}


def _operation(
    name: str, summary: str, parameters: list[Any], responses: Schema, body: Schema | None = None
) -> Schema:
    operation = {
        "operationId": name,
        "summary": summary,
        "parameters": parameters,
        "responses": responses | {"default": _problem("An error. Its `code` is stable.")},
    }
    if body is not None:
        content = {"application/json": {"schema": body}}
        operation["requestBody"] = {"required": bool(body.get("required")), "content": content}
    return operation


def _response(description: str, schema: Schema, media_type: str = "application/json") -> Schema:
    return {"description": description, "content": {media_type: {"schema": schema}}}


def _problem(description: str) -> Schema:
    return _response(description, {"$ref": f"{_COMPONENTS}Problem"}, PROBLEM_TYPE)


def _add_component(schemas: Schema, name: str, schema: Mapping[str, Any]) -> Schema:
    """Adds a task's JSON schema to the OpenAPI components, and returns a `$ref` to it.

    The schema's `$defs` become components too. Their names are prefixed with `name`, because two
    tasks may use different models with the same name.
    """
    allowed_name = re.sub(r"[^A-Za-z0-9._-]", "_", name)
    if allowed_name != name:
        name = f"{allowed_name}-{short_hash(name.encode())}"
    moved = _move_references(dict(schema), f"{_COMPONENTS}{name}.")
    for inner_name, inner in moved.pop("$defs", {}).items():
        schemas[f"{name}.{inner_name}"] = inner
    schemas[name] = moved
    return {"$ref": _COMPONENTS + name}


def _move_references(part: Any, target: str) -> Any:
    if isinstance(part, dict):
        return {key: _move_references(inner, target) for key, inner in part.items()}
    if isinstance(part, list):
        return [_move_references(inner, target) for inner in part]
    if isinstance(part, str) and part.startswith(_LOCAL_DEFINITIONS):
        return target + part.removeprefix(_LOCAL_DEFINITIONS)
    return part
