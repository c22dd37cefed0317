"""Translates between A2A and coordq: cards, messages, states and results."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from a2a import types as a2a
from a2a.utils.errors import ContentTypeNotSupportedError, InvalidParamsError
from google.protobuf.json_format import MessageToDict, ParseDict
from google.protobuf.struct_pb2 import Value

from coordq.base.content_hash import digest
from coordq.base.masking import mask_fields
from coordq.base.wording import did_you_mean
from coordq.fleet.agents.directory import EXTERNAL, AgentView
from coordq.interfaces.policy.api import CallerPolicy
from coordq.interfaces.policy.reporting import public_task_error
from coordq.work.tasks.builtin_names import RESERVED
from coordq.work.tasks.catalog.model import TaskDefinition
from coordq.work.tasks.model import Task, TaskState
from coordq.work.tasks.secret_arguments import names_in_headers
from coordq.work.tasks.stored_waits import open_conditions

AGENT: Final = "a2a-agent"
CALLER: Final = "a2a-caller"
CONTEXT_ID: Final = "a2a-context-id"
MESSAGE_ID: Final = "a2a-message-id"
"""These four are headers of a task."""
IGNORED: Final = "a2a-ignored"
"""The header of a task that had no parameter for the text of its message."""
INPUT_SIGNAL: Final = "a2a.input"
"""The only signal that a caller can send, and only to its own task."""
EXACT_MAX: Final = 2**53 - 1
"""The numbers of a data part are doubles, which round larger integers."""
DATA_DEPTH_MAX: Final = 25
"""Protobuf reads 100 nested messages, and needs three for each level of JSON."""
MODES: Final = ("text/plain", "application/json")

Skills = Mapping[str, TaskDefinition | None]
"""By name. The tasks of an outside agent have no definition."""

_STATES: Final = {
    TaskState.SUCCEEDED: a2a.TaskState.TASK_STATE_COMPLETED,
    TaskState.FAILED: a2a.TaskState.TASK_STATE_FAILED,
    TaskState.CANCELLED: a2a.TaskState.TASK_STATE_CANCELED,
}


async def skills_of(policy: CallerPolicy, agent: AgentView) -> Skills:
    """Returns the tasks of an agent that a caller may use, also while it has no worker."""
    names = set(agent.tasks)
    if not names and agent.state == EXTERNAL:  # it claims tasks of any name
        names = {agent.name}
    declared = {task.name: task for task in await policy.definitions(agent.name)}
    return {
        name: declared.get(name)
        for name in sorted(names or declared)
        if policy.may_use(name, agent.role, agent.name) and not name.startswith(RESERVED)
    }


def _describe_skill(name: str, definition: TaskDefinition | None) -> str:
    """A skill has no field for schemas, and its description is what a calling model reads."""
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


def make_card(agent: AgentView, skills: Skills, url: str, *, needs_token: bool) -> a2a.AgentCard:
    """Returns the card of an agent. It leaves out the persona, which is a prompt."""
    card = make_public_card(agent.name, url, needs_token=needs_token)
    card.description = agent.interests or agent.role or f"The agent {agent.name}."
    card.version = str(agent.version)
    for name, definition in skills.items():
        text = _describe_skill(name, definition)
        card.skills.add(
            id=name, name=name, description=text, tags=sorted(agent.capabilities) or [name]
        )
    return card


def make_public_card(name: str, url: str, *, needs_token: bool = True) -> a2a.AgentCard:
    """Returns a card that only says how to connect. It needs nothing but the URL of the request."""
    card = a2a.AgentCard(
        name=name,
        description="Ask for this card with a bearer token to see the agent's skills.",
        version="0",
        capabilities=a2a.AgentCapabilities(streaming=True, push_notifications=False),
        default_input_modes=MODES,
        default_output_modes=MODES,
    )
    for version in ("1.0", "0.3"):
        card.supported_interfaces.add(url=url, protocol_binding="JSONRPC", protocol_version=version)
    if needs_token:
        card.capabilities.extended_agent_card = True
        card.security_schemes["token"].http_auth_security_scheme.scheme = "bearer"
        card.security_requirements.add().schemes["token"].SetInParent()
    return card


def choose_skill(agent: AgentView, skills: Skills, request: a2a.SendMessageRequest) -> str:
    """The task that a message asks for: by its metadata, else the only one or the agent's name."""
    if not skills:
        raise InvalidParamsError(
            f"Agent {agent.name!r} is {agent.state} and has registered no tasks that you may use. "
            "Choose another agent, or wait until its card has a skill."
        )
    metadata = MessageToDict(request.metadata) | MessageToDict(request.message.metadata)
    skill = metadata.get("skill", next(iter(skills)) if len(skills) == 1 else agent.name)
    if not isinstance(skill, str) or skill not in skills:
        problem = f"has no skill {skill!r:.80}" if "skill" in metadata else "has no default skill"
        hint = did_you_mean(str(skill)[:200], skills) if "skill" in metadata else ""
        raise InvalidParamsError(
            f"Agent {agent.name!r} {problem}{hint or '.'} Name one in the message's metadata, as "
            f'{{"skill": NAME}}. It has: {", ".join(skills)}.'
        )
    return str(skill)


def read_arguments(message: a2a.Message) -> dict[str, Any]:
    """Returns the fields of the data parts, and the text parts as `text`."""
    texts = [part.text for part in message.parts if part.HasField("text")]
    arguments: dict[str, Any] = {"text": "\n".join(texts)} if texts else {}
    for part in message.parts:
        if part.HasField("text"):
            continue
        if not part.HasField("data"):
            raise ContentTypeNotSupportedError(
                "A part must have text or data. Send the URL of a file as a field of a data part."
            )
        data = _read_data(part)
        if twice := sorted(data.keys() & arguments.keys()):
            raise InvalidParamsError(
                f"The argument {twice[0]!r:.80} is in two parts. Send it once."
            )
        arguments |= data
    return arguments


def has_spare_text(message: a2a.Message, definition: TaskDefinition | None) -> bool:
    """Whether a message has text beside its data, as models add it, for a task that takes none."""
    kinds = {part.WhichOneof("content") for part in message.parts}
    if definition is None or kinds != {"text", "data"}:
        return False
    schema = definition.arguments_schema
    takes_any = schema.get("additionalProperties") is not False
    return not takes_any and "text" not in schema.get("properties", {})


def _read_data(part: a2a.Part) -> dict[str, Any]:
    with suppress(ValueError):  # also for NaN and infinity
        if part.data.HasField("struct_value"):
            return dict(_as_data(MessageToDict(part.data)))
    raise InvalidParamsError(
        f"A data part must be an object of arguments, at most {DATA_DEPTH_MAX} levels deep. Send "
        f"numbers above {EXACT_MAX:,} as text, because A2A rounds them."
    )


def _as_data(value: Any, depth: int = 0) -> Any:
    """Returns a JSON value with whole numbers as `int`.

    Raises ValueError if no data part can hold it.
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


def to_part(value: Any) -> a2a.Part:
    """A text part for text, else a data part; JSON as text if a data part would change it."""
    if isinstance(value, str):
        return a2a.Part(text=value.encode(errors="replace").decode())  # progress is not checked
    try:
        return a2a.Part(data=ParseDict(_as_data(value), Value()))
    except ValueError:
        return a2a.Part(text=json.dumps(value), media_type="application/json")


def state_of(state: TaskState, version: int, wait: Mapping[str, Any]) -> a2a.TaskState:
    """Returns the A2A state of a task. `wait` is what it waits for, if it is suspended."""
    if _needed_input(wait):
        return a2a.TaskState.TASK_STATE_INPUT_REQUIRED
    if version == 1:  # unchanged since it was enqueued
        return a2a.TaskState.TASK_STATE_SUBMITTED
    return _STATES.get(state, a2a.TaskState.TASK_STATE_WORKING)


def _needed_input(wait: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns the part of a wait that the caller can answer, else an approval, else {}."""
    conditions = open_conditions(wait)
    inputs = [other for other in conditions if other.get("name") == INPUT_SIGNAL]
    approvals = [other for other in conditions if other.get("kind") == "approval"]
    return next(iter(inputs + approvals), {})


def _status_text(task: Task, wait: Mapping[str, Any]) -> str:
    wait = _needed_input(wait)
    key = str(wait.get("key", ""))
    if wait.get("kind") == "approval":
        return f"A person has to approve {key!r}. A message cannot do that."
    if wait.get("name") == INPUT_SIGNAL:
        return "The agent needs more input." if key.startswith(INPUT_SIGNAL) else key
    if task.state.ended:
        error = public_task_error(task)
        return error.message if error else ""
    if task.cancel_requested:
        return "The task is being cancelled."
    return str((task.progress or {}).get("message", ""))


def to_a2a(task: Task, wait: Mapping[str, Any]) -> a2a.Task:
    """Returns a task as its caller sees it, without tracebacks and names of workers."""
    headers = task.spec.headers
    ids: dict[str, Any] = {"task_id": task.id, "context_id": headers.get(CONTEXT_ID, task.id)}
    shown = a2a.Task(id=task.id, context_id=ids["context_id"], metadata={"skill": task.name})
    if IGNORED in headers:
        shown.metadata["ignored"] = headers[IGNORED]
    shown.status.state = state_of(task.state, task.version, wait)
    shown.status.timestamp.FromMilliseconds(task.since_ms)
    text = _status_text(task, wait)
    parts = [to_part(text)] if text else []
    if task.progress and not task.state.ended and not wait:
        parts.append(to_part(task.progress))
    if parts:
        message_id = digest(task.id, text, task.progress, wait)
        message = a2a.Message(message_id=message_id, role="ROLE_AGENT", parts=parts, **ids)
        shown.status.message.CopyFrom(message)
    if task.result is not None:
        shown.artifacts.add(artifact_id="result", name="result", parts=[to_part(task.result)])
    if task.args is not None:
        parts = _parts_of_arguments(mask_fields(task.args, names_in_headers(headers)))
        shown.history.add(message_id=headers.get(MESSAGE_ID), role="ROLE_USER", parts=parts, **ids)
    return shown


def _parts_of_arguments(arguments: Mapping[str, Any]) -> list[a2a.Part]:
    """Rebuilds the parts of the message that `read_arguments` has read."""
    data = dict(arguments)
    parts = []
    if isinstance(data.get("text"), str):
        parts.append(to_part(data.pop("text")))
    if data or not parts:  # a message needs at least one part
        parts.append(to_part(data))
    return parts
