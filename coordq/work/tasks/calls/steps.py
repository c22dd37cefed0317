"""Calls that store and read the steps of a task."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from coordq.base.ids import shard_of
from coordq.base.json_fields import JSONFields, read_json
from coordq.base.untrusted_data import READ_ERRORS
from coordq.engine.call import Call, NamedArguments, named_call
from coordq.errors import PayloadTooLarge, UnrecognizedData
from coordq.work.tasks.blobs.model import read_value
from coordq.work.tasks.model import task_not_found

STEPS_MAX: Final = 10_000
"""How many steps a task may have. Each of its runs reads them all."""


@dataclass(frozen=True, slots=True)
class StepRecord(JSONFields):
    """A step that a task has completed."""

    key: str
    """The key of the step. Inside another step it is `<outer key>#<occurrence>/<key>`."""
    occurrence: int
    """Its number among the steps with this key, from 1."""
    attempt: int
    """The attempt of the task in which it ran."""
    duration_ms: float
    cost: float
    """What it reported with `ctx.spend`."""
    result: Any
    """What its function returned, as plain JSON."""
    ended_ms: int = 0
    """When it ended, in milliseconds since 1970 by Redis's clock."""


class StoredStep(NamedTuple):
    """A step as Redis holds it: a line with a JSON list of the other fields, then the result."""

    key: str
    occurrence: int
    attempt: int
    duration_ms: float
    cost: float
    check: str
    """A digest that the arguments of a later run must have; "" for any."""
    body: bytes
    ended_ms: int = 0

    @property
    def id(self) -> str:
        """What identifies it within its task."""
        return f"{self.key}#{self.occurrence}"

    def record(self, body: bytes) -> StepRecord:
        """Returns the step as users see it, with the JSON in `body` as its result."""
        return StepRecord(
            self.key,
            self.occurrence,
            self.attempt,
            self.duration_ms,
            self.cost,
            read_value(body),
            self.ended_ms,
        )


def store_step(claim_key: str, step: StoredStep, total: float | None = None) -> Call[bool]:
    """Stores a step. The reply is False when the claim is lost, and raises PayloadTooLarge.

    Args:
        claim_key: The claim, as `id|fence`.
        step: The completed step.
        total: What the run has spent so far, if that is to be booked first.
    """

    def read(reply: Any) -> bool:
        if reply < 0:
            raise PayloadTooLarge(
                f"Step {step.key!r} was not stored, since a task has at most {STEPS_MAX:,} steps. "
                "Divide the work among tasks with ctx.spawn."
            )
        return bool(reply)

    *facts, body, ended_ms = step
    text = json.dumps([*facts, ended_ms]).encode() + b"\n" + body
    args: NamedArguments = {
        "member": claim_key,
        "step": json.dumps(step.id),
        "text": text,
        "most": STEPS_MAX,
        "total": "" if total is None else total,
    }
    return named_call("tasks/store_step", shard_of(claim_key), args, read)


def _read_step(text: bytes) -> StoredStep:
    line, body = text.split(b"\n", 1)
    facts = read_json(line)[:7]  # later versions may add some
    key, occurrence, attempt, duration_ms, cost, check, ended_ms = facts
    return StoredStep(key, occurrence, attempt, duration_ms, cost, check, body, ended_ms)


def get_steps(task_id: str, skip: int) -> Call[tuple[list[StoredStep], bool]]:
    """Reads a page of steps in the order of their completion, and whether there are more.

    The reply raises TaskNotFound, UnrecognizedData.
    """

    def read(reply: Any) -> tuple[list[StoredStep], bool]:
        if not reply:
            raise task_not_found(task_id)
        try:
            steps = [_read_step(text) for text in reply[1:]]
        except READ_ERRORS as error:
            raise UnrecognizedData(
                f"The steps of task {task_id} were not written by coordq.", id=task_id
            ) from error
        return steps, reply[0] == 1

    return Call("tasks/get_steps", shard_of(task_id), (task_id, skip), read)
