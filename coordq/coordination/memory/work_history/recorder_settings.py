"""Calls of the scripts in lua/work_history.

The scripts store the settings of `memory.set_rule` and `memory.prefer_better_agents`, and the data
that the leader derives from task events.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from coordq.base.ids import new_id
from coordq.base.json_fields import read_json
from coordq.base.names import check_name
from coordq.base.number_validation import is_number
from coordq.base.untrusted_data import count_or_zero, read_each, read_ms
from coordq.coordination.memory import calls
from coordq.coordination.memory.model import MemoryEntry
from coordq.engine.call import Call, NamedArguments, as_dict, as_text, named_call
from coordq.errors import InvalidOption, Refused
from coordq.fleet.agents.track_record import TrackRecord

if TYPE_CHECKING:
    from coordq.coordination.memory.work_history.model import MemoryRule

HEAD_START_MAX_S: Final = 10


@dataclass(frozen=True, slots=True)
class RecorderSettings:
    """The event recorder's configuration and its progress through each shard's events."""

    rules: list[tuple[int, MemoryRule]]
    """The rules, sorted by name. Each is paired with the time when it took effect, in ms."""
    head_start_ms: int
    cursors: dict[bytes, bytes]
    """By shard, the position of the last event that was recorded."""
    active: bool
    """Whether the fleet has a memory entry or rule, or has enabled `prefer_better_agents`."""
    now_ms: int


def get_settings() -> Call[RecorderSettings]:
    """Reads the settings. A damaged rule is logged and left out."""

    def read(reply: Any) -> RecorderSettings:
        flat_fields, flat_cursors, has_entries, now_ms = reply
        fields = as_dict(as_text(flat_fields))
        active = bool(fields or has_entries)
        head_start_ms = count_or_zero(fields.pop("head-start", "").partition(" ")[2])
        rules = read_each("memory rule", _read_rule, sorted(fields.items()))
        return RecorderSettings(rules, head_start_ms, as_dict(flat_cursors), active, now_ms)

    return Call("work_history/get_settings", 0, (), read, raw=True)


def _read_rule(_: str, value: str) -> tuple[int, MemoryRule]:
    from coordq.coordination.memory.work_history.model import make_rule

    since, _, text = value.partition(" ")
    return read_ms(since), make_rule(**read_json(text))


def set_rule(rule: MemoryRule) -> Call[MemoryRule]:
    """Stores a rule. The call raises Refused if there are too many rules."""

    def read(stored: int) -> MemoryRule:
        if not stored:
            raise Refused(f"Rule {rule.name!r} was not set, as there are 100 rules: delete one.")
        return rule

    return Call(
        "work_history/configure", 0, (f"rule:{rule.name}", json.dumps(rule.to_json())), read
    )


def delete_rule(name: str) -> Call[bool]:
    """Deletes a rule, if it exists. Raises InvalidInput (invalid-name)."""
    return Call("work_history/configure", 0, (f"rule:{check_name('rule', name)}", ""), bool)


def set_head_start(seconds: float) -> Call[bool]:
    """Sets how long new tasks are reserved for agents with a better track record.

    0 disables the reservation. Raises InvalidOption.
    """
    if not is_number(seconds) or not 0 <= seconds <= HEAD_START_MAX_S:
        raise InvalidOption(
            f"head_start={seconds!r}: give seconds from 0 to {HEAD_START_MAX_S}.",
            option="head_start",
        )
    return Call("work_history/configure", 0, ("head-start", math.ceil(seconds * 1000) or ""), bool)


def record(
    epoch: int,
    shard: int | str,
    span: tuple[bytes, bytes],
    runs: Iterable[TrackRecord],
    entries: Iterable[MemoryEntry],
    *,
    summaries: Iterable[str] = (),
) -> Call[bool]:
    """Stores the data derived from a range of events, and advances the shard's cursor.

    The range begins after `span[0]` and ends at `span[1]`. The reply is False, and nothing is
    stored, if the cursor is no longer at `span[0]`. The call may raise Refused (memory-full) or
    StaleEpoch.
    """

    def read(reply: str) -> bool:
        if reply == "full":
            raise Refused(
                "Task events cannot be recorded yet, because the memory has no room for the "
                "entries of its rules. Forget entries, delete a rule, or use a cold store such as "
                "Postgres and check that it works.",
                code="memory-full",
                tier="warm",
            )
        return reply == "ok"

    lines = "\n".join(f"{run.agent} {run.task} {run.last_ms} {run.outcomes}" for run in runs)
    added = (value for entry in entries for value in calls.add(entry).args)
    after, upto = span
    args: NamedArguments = {
        "epoch": epoch,
        "shard": shard,
        "after": after,
        "upto": upto,
        "runs": lines,
        "summaries": "\n".join(summaries),
        "entries": added,
    }
    return named_call("work_history/record", 0, args, read)


def forget_summary(task_id: str, version: int | None) -> Call[bool]:
    """Removes a task's outcome from `memory.past_work`. The call returns whether it was there.

    Args:
        version: The version that the task had when it ended, which identifies the outcome. If None,
            only the task's summaries are removed.
    """
    return Call(
        "work_history/forget", 0, (new_id(), task_id, "" if version is None else version), bool
    )
