"""Explains what waiting and suspended tasks wait for: tasks, a person, a signal, a time."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from coordq.durations import format_duration
from coordq.json_fields import read_json
from coordq.work.task import Task

SHOWN_MAX: Final = 5
"""How many tasks are named."""


def explain_waiting(task: Task, before: Sequence[tuple[str, str]], *, left: int, of: int) -> str:
    """Explain why a waiting task waits.

    before: key and state of tasks before it that have not ended, as far as they are known.
    left, of: it waits for `left` of `of` tasks.
    """
    if task.spec.fallback_for:
        return (
            f"It is the fallback of task {task.spec.fallback_for}: it runs if that fails for good, "
            "and is skipped otherwise."
        )
    left = max(left, len(before))
    of = max(of, left)
    tasks = "another task" if of <= 1 else f"{left} of {of} tasks"
    named = ", ".join(f"{key} ({state})" for key, state in before[:SHOWN_MAX])
    more = f" and {left - SHOWN_MAX} more" if named and left > SHOWN_MAX else ""
    return f"It waits for {tasks} to end{named and ': '}{named}{more}."


def explain_suspended(task: Task, fields: Mapping[str, bytes], *, now_ms: int) -> str:
    """Explain what a suspended task waits for, since when and until when.

    fields: those of HASH checkpoint:<id>.
    """
    wait = read_wait(task, fields)
    duration = f"for {format_duration(max(0, now_ms - task.since_ms))}"
    until_ms = int(fields.get("until", b"0") or 0)
    timeout = (
        f", and waits for another {format_duration(max(0, until_ms - now_ms))} at most"
        if until_ms
        else ""
    )
    cause = _describe_wait(task, wait)
    return f"It is suspended and holds no slot; it has waited {duration} {cause}{timeout}."


def read_wait(task: Task, fields: Mapping[str, bytes]) -> dict[str, Any]:
    """What a suspended task waits for: kind, and key, ids or name; {} when that cannot be read."""
    if task.spec.waits_for == "a":
        return {"kind": "approval", "key": ""}
    if task.spec.waits_for.startswith("s:"):
        return {"kind": "signal", "name": task.spec.waits_for[2:]}
    try:
        wait = read_json(fields.get("wait", b"{}"))
    except ValueError:
        return {}
    return wait if isinstance(wait, dict) else {}


def _describe_wait(task: Task, wait: Mapping[str, Any]) -> str:
    match wait.get("kind"):
        case "approval":
            key = f" of {wait['key']!r}" if wait.get("key") else ""
            number = f" (#{wait['occurrence']})" if wait.get("occurrence", 1) != 1 else ""
            return f"for an approval{key}{number}: `coordq approve {task.id}`"
        case "signal":
            return f"for the signal {wait.get('name')!r}: `coordq signal {wait.get('name')}`"
        case "tasks":
            ids = [str(one) for one in wait.get("ids", ())]
            more = f" and {len(ids) - SHOWN_MAX} more" if len(ids) > SHOWN_MAX else ""
            noun = "task" if len(ids) == 1 else "tasks"
            return f"for {noun} {', '.join(ids[:SHOWN_MAX])}{more}"
        case "time":
            return "for a time that has not come yet"
    return "for something that this version does not know"
