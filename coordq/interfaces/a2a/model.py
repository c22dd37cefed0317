"""Translates between coordq and the JSON of A2A 1.0: cards, messages, tasks and errors."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, Final

from coordq.base.content_hash import digest
from coordq.base.json_fields import parse_object
from coordq.base.masking import mask_fields
from coordq.base.wording import did_you_mean
from coordq.errors import AgentNotFound, InvalidInput, TaskNotFound
from coordq.fleet.agents.directory import EXTERNAL, AgentView
from coordq.interfaces.policy.api import CallerPolicy
from coordq.interfaces.policy.nesting import count_values
from coordq.interfaces.policy.reporting import public_error, public_task_error
from coordq.work.journal.model import FAILED, ROUND, SUCCEEDED, WAIT, Entry, read_wait_id
from coordq.work.tasks.catalog.model import TaskDefinition
from coordq.work.tasks.model import Task, TaskState
from coordq.work.tasks.options.builtin_names import RESERVED
from coordq.work.tasks.stored_waits import open_conditions
from coordq.work.values.secret_arguments import names_in_headers

AGENT: Final = "a2a-agent"
CALLER: Final = "a2a-caller"
CONTEXT_ID: Final = "a2a-context-id"
MESSAGE_ID: Final = "a2a-message-id"
"""AGENT, CALLER, CONTEXT_ID and MESSAGE_ID are the names of task headers."""
IGNORED: Final = "a2a-ignored"
"""The task header that marks a message whose text was dropped.

The text is dropped if the task has no argument to receive it.
"""
INPUT_SIGNAL: Final = "a2a.input"
"""The only signal that a caller can send, and only to its own task."""
EXACT_MAX: Final = 2**53 - 1
"""The largest integer that a data part can hold exactly, since its numbers are doubles."""
DATA_DEPTH_MAX: Final = 25
"""The deepest nesting of a data part.

Protobuf allows 100 nested messages, and each level of JSON takes three.
"""
VALUES_MAX: Final = 20_000
"""The maximum number of JSON values in a request.

Without this limit, the SDK could block the server for seconds while parsing one request.
"""
TOO_MANY_VALUES: Final = f"A request may have {VALUES_MAX:,} JSON values. Send large data as text."
MODES: Final = ("text/plain", "application/json")
NOT_DATA: Final = (
    f"A data part must be an object of arguments, at most {DATA_DEPTH_MAX} levels deep. Send "
    f"numbers above {EXACT_MAX:,} as text, because A2A rounds them."
)
INPUT_REQUIRED: Final = "TASK_STATE_INPUT_REQUIRED"

A2AObject = dict[str, Any]
Skills = Mapping[str, TaskDefinition | None]
"""Task definitions by name. The tasks of an outside agent have no definition."""

END_STATES: Final = {
    TaskState.SUCCEEDED: "TASK_STATE_COMPLETED",
    TaskState.FAILED: "TASK_STATE_FAILED",
    TaskState.CANCELLED: "TASK_STATE_CANCELED",
}


class A2AFailure(Exception):
    """An error of the protocol. `kind` is its name in the specification."""

    def __init__(self, message: str, kind: str = "InvalidParamsError", code: str = "") -> None:
        super().__init__(message)
        self.kind = kind
        self.data = {"code": code} if code else None


def failure_for(error: Exception, agent: str) -> A2AFailure:
    """Converts an exception to the A2A error that is sent to the caller."""
    if isinstance(error, A2AFailure):
        return error
    # Replace the error's message, which could name agents that this server does not expose.
    if isinstance(error, AgentNotFound):
        return A2AFailure(f"agent-not-found: {no_such_agent(agent)}", "InvalidRequestError")
    code, message, _ = public_error(error)
    kind = "InternalError"
    if code == "permission-denied":
        kind = "InvalidRequestError"
    elif isinstance(error, InvalidInput) or code == "unknown-task":
        kind = "InvalidParamsError"
    elif isinstance(error, TaskNotFound):
        kind = "TaskNotFoundError"
    return A2AFailure(f"{code}: {message}", kind, code)


def no_such_agent(name: str) -> str:
    """Returns the error message for an agent that is not registered, or not served."""
    return f"There is no agent at /agents/{name:.100}. The server's root URL lists its agents."


async def find_agent(policy: CallerPolicy, name: str) -> tuple[AgentView, Skills]:
    """Returns an agent and the tasks that the caller may use, even if no worker is running."""
    agent = await policy.client.agents.get(name)
    if not policy.may_see_agent(agent):
        raise AgentNotFound(no_such_agent(name), name=name)
    names = set(agent.tasks)
    # An outside agent that registered no task names accepts any name. Offer it as a single task
    # that is named after the agent.
    if not names and agent.state == EXTERNAL:
        names = {agent.name}
    declared = {task.name: task for task in await policy.definitions(agent.name)}
    return agent, {
        name: declared.get(name)
        for name in sorted(names or declared)
        if policy.may_use(name, agent.role, agent.name) and not name.startswith(RESERVED)
    }


def _describe_skill(name: str, definition: TaskDefinition | None) -> str:
    """Builds a skill's description.

    The task's JSON Schemas are included in the text, because A2A has no field for them.
    """
    summary = definition.description if definition else ""
    paragraphs = [
        summary or f"Runs the task {name}.",
        f'Choose it with the message metadata {{"skill": "{name}"}}.',
    ]
    if definition:
        paragraphs += [
            "Send the arguments as a data part. A text part becomes the argument `text`.",
            f"JSON Schema of the arguments: {json.dumps(definition.arguments_schema)}",
            f"JSON Schema of the result: {json.dumps(definition.result_schema)}",
        ]
    return "\n\n".join(paragraphs)


def make_card(agent: AgentView, skills: Skills, url: str, *, needs_token: bool) -> A2AObject:
    """Returns an agent's A2A card. The agent's `persona` is omitted, since it is an LLM prompt."""
    card = make_public_card(agent.name, url, needs_token=needs_token)
    card["description"] = agent.interests or agent.role or f"The agent {agent.name}."
    card["version"] = str(agent.version)
    card["skills"] = [
        _skill(name, _describe_skill(name, definition), sorted(agent.capabilities) or [name])
        for name, definition in skills.items()
    ]
    return card


def _skill(name: str, description: str, tags: list[str]) -> A2AObject:
    return {"id": name, "name": name, "description": description, "tags": tags}


def make_public_card(name: str, url: str, *, needs_token: bool = True) -> A2AObject:
    """Returns an A2A agent card that explains how to connect, but does not describe the agent."""
    description = "Ask for this card with a bearer token to see the agent's skills."
    card: A2AObject = {
        "name": name,
        "description": description,
        "version": "0",
        "capabilities": {"streaming": True, "pushNotifications": False},
        "defaultInputModes": list(MODES),
        "defaultOutputModes": list(MODES),
        "supportedInterfaces": [
            {"url": url, "protocolBinding": "JSONRPC", "protocolVersion": version}
            for version in ("1.0", "0.3")
        ],
        # A2A 0.3 requires `skills`, but protobuf would omit an empty list. So add a placeholder
        # skill.
        "skills": [_skill("unlisted", description, [name])],
    }
    if needs_token:
        card["capabilities"]["extendedAgentCard"] = True
        card["securitySchemes"] = {"token": {"httpAuthSecurityScheme": {"scheme": "bearer"}}}
        card["securityRequirements"] = [{"schemes": {"token": {}}}]
    return card


def has_too_many_values(request: object) -> bool:
    """Returns whether a request contains more than VALUES_MAX JSON values."""
    return count_values(request, VALUES_MAX) > VALUES_MAX


def choose_skill(agent: AgentView, skills: Skills, request: A2AObject) -> str:
    """Returns the name of the task that a message requests.

    The metadata field `skill` decides. Without it, the default is the agent's only task, or else
    the task named after the agent.
    """
    if not skills:
        raise A2AFailure(
            f"Agent {agent.name!r} is {agent.state} and has registered no tasks that you may use. "
            "Choose another agent, or wait until its card has a skill."
        )
    metadata = request.get("metadata", {}) | request["message"].get("metadata", {})
    skill = metadata.get("skill", next(iter(skills)) if len(skills) == 1 else agent.name)
    if not isinstance(skill, str) or skill not in skills:
        problem = f"has no skill {skill!r:.80}" if "skill" in metadata else "has no default skill"
        hint = did_you_mean(str(skill)[:200], skills) if "skill" in metadata else ""
        raise A2AFailure(
            f"Agent {agent.name!r} {problem}{hint or '.'} Name one in the message's metadata, as "
            f'{{"skill": NAME}}. It has: {", ".join(skills)}.'
        )
    return str(skill)


def read_arguments(message: A2AObject) -> dict[str, Any]:
    """Converts an A2A message to task arguments.

    Each field of a data part becomes an argument. Text parts are joined into the argument `text`.
    """
    texts = [part["text"] for part in message["parts"] if "text" in part]
    arguments: dict[str, Any] = {"text": "\n".join(texts)} if texts else {}
    for part in message["parts"]:
        if "text" in part:
            continue
        if "data" not in part:
            raise A2AFailure(
                "A part must have text or data. Send the URL of a file as a field of a data part.",
                "ContentTypeNotSupportedError",
            )
        data = _read_data(part["data"])
        if twice := sorted(data.keys() & arguments.keys()):
            raise A2AFailure(f"The argument {twice[0]!r:.80} is in two parts. Send it once.")
        arguments |= data
    return arguments


def has_spare_text(message: A2AObject, definition: TaskDefinition | None) -> bool:
    """Returns whether a message has both data and text, although the task accepts no text.

    A language model that calls an agent often adds such text to its data.
    """
    kinds = {"text" if "text" in part else "data" for part in message["parts"]}
    if definition is None or kinds != {"text", "data"}:
        return False
    schema = definition.arguments_schema
    takes_any = schema.get("additionalProperties") is not False
    return not takes_any and "text" not in schema.get("properties", {})


def _read_data(data: object) -> dict[str, Any]:
    with suppress(ValueError):
        if isinstance(data, dict):
            return dict(_as_data(data))
    raise A2AFailure(NOT_DATA)


def _as_data(value: Any, depth: int = 0) -> Any:
    """Returns a JSON value with whole floats, such as 3.0, converted to `int`.

    Raises ValueError if the nesting is too deep, or a number too large, for an A2A data part.
    """
    if isinstance(value, dict | list) and depth == DATA_DEPTH_MAX:
        raise ValueError("too deep")
    if isinstance(value, dict):
        return {key: _as_data(item, depth + 1) for key, item in value.items()}
    if isinstance(value, list):
        return [_as_data(item, depth + 1) for item in value]
    if isinstance(value, int | float) and abs(value) > EXACT_MAX:
        raise ValueError("too large")
    return int(value) if isinstance(value, float) and value.is_integer() else value


def to_part(value: Any) -> A2AObject:
    """Converts a value to an A2A message part: a text part for a string, or else a data part.

    A value that a data part cannot hold exactly, such as a huge integer, is sent as JSON in a text
    part.
    """
    if isinstance(value, str):
        return {"text": value.encode(errors="replace").decode()}  # Progress may be invalid Unicode.
    try:
        json.dumps(value, ensure_ascii=False).encode()  # This raises for a lone surrogate.
        return {"data": _as_data(value)}
    except ValueError:
        return {"text": json.dumps(value), "mediaType": "application/json"}


def state_of(state: TaskState, version: int, wait: Mapping[str, Any]) -> str:
    """Returns a task's A2A state. `wait` describes what a suspended task is waiting for."""
    if _needed_input(wait):
        return INPUT_REQUIRED
    if version == 1:  # The task has not changed since it was enqueued.
        return "TASK_STATE_SUBMITTED"
    return END_STATES.get(state, "TASK_STATE_WORKING")


def _needed_input(wait: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns the request for input or the approval that a suspended task waits for, or {}.

    If the task waits for both, the request for input is returned.
    """
    conditions = open_conditions(wait)
    inputs = [other for other in conditions if other.get("name") == INPUT_SIGNAL]
    approvals = [other for other in conditions if other.get("kind") == "approval"]
    return next(iter(inputs + approvals), {})


def _question_text(key: str) -> str:
    return "The agent needs more input." if key.startswith(INPUT_SIGNAL) else key


def _status_text(task: Task, wait: Mapping[str, Any]) -> str:
    wait = _needed_input(wait)
    key = str(wait.get("key", ""))
    if wait.get("kind") == "approval":
        return f"A person has to approve {key!r}. A message cannot do that."
    if wait.get("name") == INPUT_SIGNAL:
        return _question_text(key)
    if task.state.ended:
        error = public_task_error(task)
        return error.message if error else ""
    if task.cancel_requested:
        return "The task is being cancelled."
    return str((task.progress or {}).get("message", ""))


def ids_of(task: Task) -> A2AObject:
    """Returns the ID fields that link an A2A message or event to its task."""
    return {"taskId": task.id, "contextId": task.spec.headers.get(CONTEXT_ID, task.id)}


def to_a2a(task: Task, wait: Mapping[str, Any], journal: Sequence[Entry] = ()) -> A2AObject:
    """Returns a task as its caller sees it, without tracebacks and names of workers."""
    headers = task.spec.headers
    ids = ids_of(task)
    since = datetime.fromtimestamp(task.since_ms / 1000, UTC).isoformat(timespec="milliseconds")
    status: A2AObject = {"state": state_of(task.state, task.version, wait), "timestamp": since}
    shown: A2AObject = {"id": task.id, "contextId": ids["contextId"], "status": status}
    shown["metadata"] = {"skill": task.name}
    if IGNORED in headers:
        shown["metadata"]["ignored"] = headers[IGNORED]
    text = _status_text(task, wait)
    parts = [to_part(text)] if text else []
    if task.progress and not task.state.ended and not wait:
        parts.append(to_part(task.progress))
    if parts:
        message_id = digest(task.id, text, task.progress, wait)
        # A request for input appears both as the status message and in the history. It gets the
        # same ID in both places, so that clients show it only once.
        needed = _needed_input(wait)
        if needed.get("name") == INPUT_SIGNAL:
            message_id = digest(task.id, needed.get("id"))
        status["message"] = _agent_message(task, message_id, parts)
    if task.result is not None:
        parts = [to_part(task.result)]
        shown["artifacts"] = [{"artifactId": "result", "name": "result", "parts": parts}]
    if task.args is not None:
        first = _user_message(task, headers.get(MESSAGE_ID), task.args)
        shown["history"] = [first, *_later_turns(task, journal)]
    if journal and journal[0].kind == ROUND:
        shown["metadata"]["history"] = "restarted"
    return shown


def _later_turns(task: Task, journal: Sequence[Entry]) -> Iterator[A2AObject]:
    """Yields the A2A messages for a task's past requests for input.

    Each request is followed by its answer, unless the request timed out.
    """
    for entry in journal:
        if entry.kind != WAIT or entry.status not in {SUCCEEDED, FAILED}:
            continue
        outcome = parse_object(entry.body)
        if entry.id.startswith(f"signal {INPUT_SIGNAL} "):
            key = read_wait_id(entry.id).name
        elif (outcome.get("kind"), outcome.get("name")) == ("signal", INPUT_SIGNAL):
            # The task was in `ctx.wait_first`, and the caller's input ended that wait.
            key = INPUT_SIGNAL
        else:
            continue
        yield _agent_message(task, digest(task.id, entry.id), [to_part(_question_text(key))])
        if entry.status == SUCCEEDED:
            # There is no message ID if an operator sent the input signal directly instead of over
            # A2A.
            message_id = outcome.get("message_id") or digest(task.id, entry.number)
            yield _user_message(task, message_id, outcome.get("value"))


def _agent_message(task: Task, message_id: str, parts: list[A2AObject]) -> A2AObject:
    return {"messageId": message_id, "role": "ROLE_AGENT", "parts": parts, **ids_of(task)}


def _user_message(task: Task, message_id: str | None, value: Any) -> A2AObject:
    if isinstance(value, dict):
        # Convert the arguments back to parts, reversing `read_arguments`.
        data = dict(mask_fields(value, names_in_headers(task.spec.headers)))
        parts = [to_part(data.pop("text"))] if isinstance(data.get("text"), str) else []
        if data or not parts:  # An A2A message needs at least one part, even an empty one.
            parts.append(to_part(data))
    else:
        parts = [to_part(value)]
    return {"messageId": message_id, "role": "ROLE_USER", "parts": parts, **ids_of(task)}
