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
from coordq.fleet.agents.directory import EXTERNAL, AgentView
from coordq.work.tasks.builtin_names import RESERVED
from coordq.work.tasks.model import Task, TaskState
from coordq.work.tasks.stored_waits import open_conditions

AGENT: Final = "a2a-agent"
CALLER: Final = "a2a-caller"
CONTEXT_ID: Final = "a2a-context-id"
MESSAGE_ID: Final = "a2a-message-id"
"""These four are headers of a task."""
INPUT_SIGNAL: Final = "a2a.input"
"""The only signal that a caller can send, and only to its own task."""
EXACT_MAX: Final = 2**53 - 1
"""The numbers of a data part are doubles, which round larger integers."""
DATA_DEPTH_MAX: Final = 25
"""Protobuf reads 100 nested messages, and needs three for each level of JSON."""
MODES: Final = ("text/plain", "application/json")

_STATES: Final = {
    TaskState.SUCCEEDED: a2a.TaskState.TASK_STATE_COMPLETED,
    TaskState.FAILED: a2a.TaskState.TASK_STATE_FAILED,
    TaskState.CANCELLED: a2a.TaskState.TASK_STATE_CANCELED,
}


def skills_of(agent: AgentView) -> list[str]:
    """Returns the agent's tasks. An external agent that names none claims tasks of any name."""
    names = sorted(agent.tasks)
    if not names and agent.state == EXTERNAL:
        names = [agent.name]
    return [name for name in names if not name.startswith(RESERVED)]


def make_card(agent: AgentView, url: str, *, needs_token: bool) -> a2a.AgentCard:
    """Returns the card of an agent. It leaves out the persona, which is a prompt."""
    card = a2a.AgentCard(
        name=agent.name,
        description=agent.interests or agent.role or f"The agent {agent.name}.",
        version=str(agent.version),
        capabilities=a2a.AgentCapabilities(streaming=True, push_notifications=False),
        default_input_modes=MODES,
        default_output_modes=MODES,
    )
    for version in ("1.0", "0.3"):
        card.supported_interfaces.add(url=url, protocol_binding="JSONRPC", protocol_version=version)
    for name in skills_of(agent):
        text = f'Runs the task {name}. Choose it with the message metadata {{"skill": "{name}"}}.'
        card.skills.add(
            id=name, name=name, description=text, tags=sorted(agent.capabilities) or [name]
        )
    if needs_token:
        card.security_schemes["token"].http_auth_security_scheme.scheme = "bearer"
        card.security_requirements.add().schemes["token"].SetInParent()
    return card


def choose_skill(agent: AgentView, request: a2a.SendMessageRequest) -> str:
    """The task that a message asks for: by its metadata, else the only one or the agent's name."""
    skills = skills_of(agent)
    if not skills:
        raise InvalidParamsError(
            f"Agent {agent.name!r} is {agent.state} and has registered no tasks, so it takes no "
            "messages now. Choose another agent, or wait until its card has a skill."
        )
    metadata = MessageToDict(request.metadata) | MessageToDict(request.message.metadata)
    skill = metadata.get("skill", skills[0] if len(skills) == 1 else agent.name)
    if skill not in skills:
        problem = f"has no skill {skill!r:.80}" if "skill" in metadata else "has no default skill"
        raise InvalidParamsError(
            f"Agent {agent.name!r} {problem}. Name one in the metadata of the message, as "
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


def _part(value: Any) -> a2a.Part:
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
        return str((task.error or {}).get("message") or task.reason or "")
    if task.cancel_requested:
        return "The task is being cancelled."
    return str((task.progress or {}).get("message", ""))


def to_a2a(task: Task, wait: Mapping[str, Any]) -> a2a.Task:
    """Returns a task as its caller sees it, without tracebacks and names of workers."""
    headers = task.spec.headers
    ids: dict[str, Any] = {"task_id": task.id, "context_id": headers.get(CONTEXT_ID, task.id)}
    shown = a2a.Task(id=task.id, context_id=ids["context_id"], metadata={"skill": task.name})
    shown.status.state = state_of(task.state, task.version, wait)
    shown.status.timestamp.FromMilliseconds(task.since_ms)
    text = _status_text(task, wait)
    parts = [_part(text)] if text else []
    if task.progress and not task.state.ended and not wait:
        parts.append(_part(task.progress))
    if parts:
        message_id = digest(task.id, text, task.progress, wait)
        message = a2a.Message(message_id=message_id, role="ROLE_AGENT", parts=parts, **ids)
        shown.status.message.CopyFrom(message)
    if task.result is not None:
        shown.artifacts.add(artifact_id="result", name="result", parts=[_part(task.result)])
    if task.args is not None:
        parts = _parts_of_arguments(task.args)
        shown.history.add(message_id=headers.get(MESSAGE_ID), role="ROLE_USER", parts=parts, **ids)
    return shown


def _parts_of_arguments(arguments: Mapping[str, Any]) -> list[a2a.Part]:
    """Rebuilds the parts of the message that `read_arguments` has read."""
    data = dict(arguments)
    parts = []
    if isinstance(data.get("text"), str):
        parts.append(_part(data.pop("text")))
    if data or not parts:  # a message needs at least one part
        parts.append(_part(data))
    return parts
