"""Quorums: judges decide the result of a task, instead of one worker."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields
from datetime import timedelta
from typing import Any, Final, Literal

from coordq.durations import parse_duration
from coordq.errors import InvalidOption
from coordq.json_fields import parse_object
from coordq.names import check_name
from coordq.number_validation import is_number, whole
from coordq.work.flow.builtin_names import VERDICT
from coordq.work.options import DEFAULTS, NAMES, unique_digest

HEADER: Final = "coordq-quorum"
"""The header of a `coordq.verdict` task that names the judges' task and the quorum."""
TIMEOUT_MAX_S: Final = 86400
_SHORTEST_S: Final = {"timeout": 0.01, "view_timeout": 0.01, "grace": 0}


@dataclass(frozen=True, slots=True, kw_only=True)
class Quorum:
    """Lets 3f+1 admitted judges decide a task, of which f may lie. The result is a Verdict.

    Times are seconds, at most a day. Raises InvalidOption, InvalidInput (invalid-name).
    """

    faults: int | None = None
    """f, how many judges may be faulty. None: as the list of judges says."""
    agree: Literal["equal", "judge"] = "equal"
    """equal: every judge runs the task, and 2f+1 answers must be the same JSON. judge: one runs
    it, and the others accept or reject its answer with their `@agent.judge` handler (PBFT)."""
    group: str = "default"
    """The name of the list of judges."""
    timeout: float = 600
    """Without a decision by then, the task fails with NoAgreement."""
    view_timeout: float = 30
    """With agree="judge": the time for the first answer and its judging, before the next judge
    proposes one. In both modes: how long after the decision a vote counts as late, not missed."""
    grace: float = 0
    """How long a decided verdict waits for the other judges, so that it has their dissent."""

    def __post_init__(self) -> None:
        if self.faults is not None:
            whole("faults", self.faults, 1)
        if self.agree not in ("equal", "judge"):
            raise InvalidOption(f"agree={self.agree!r}: use 'equal' or 'judge'.", option="agree")
        check_name("group", self.group)
        for name, shortest in _SHORTEST_S.items():
            given = getattr(self, name)
            seconds = given.total_seconds() if isinstance(given, timedelta) else given
            if not is_number(seconds, shortest, TIMEOUT_MAX_S):
                raise InvalidOption(
                    f"{name}={given!r}: give seconds from {shortest} to {TIMEOUT_MAX_S}.",
                    code="invalid-time",
                    option=name,
                )
            object.__setattr__(self, name, seconds)

    def as_task(self, name: str, /, **options: Any) -> tuple[str, dict[str, Any]]:
        """Returns the name and the options of a task that asks this quorum for a verdict.

        Use them for flow steps, schedules and `ctx.spawn`, with the arguments of the judges' task:

            name, options = Quorum().as_task("review", priority="high")
            flow.task(name, {"patch": "fix-7"}, key="review", **options)

        Args:
            name: The task that the judges run.
            **options: Options of `coordq.TaskOptions`, except `role` and `capabilities`.

        Raises:
            InvalidInput: The name or an option is invalid.

        """
        check_name("task", name)
        checked = DEFAULTS.merge(**{key: options[key] for key in options.keys() & NAMES})
        if checked.role or checked.capabilities:
            raise InvalidOption(
                "role and capabilities choose a worker, but a task with a quorum is run by judges: "
                "choose them with the quorum's group.",
                option="quorum",
            )
        options["headers"] = {**(checked.headers or {}), **write_header(name, self)}
        if checked.unique is not None:  # verdicts on different tasks are no duplicates
            options["unique"] = unique_digest(name, checked.unique)
        return VERDICT, options

    def to_json(self) -> dict[str, Any]:
        """Returns the fields, as the header of a task holds them."""
        return asdict(self)

    @classmethod
    def from_json(cls, given: object) -> Quorum:
        """Reads the fields of a quorum; times may be texts such as "30s". Raises InvalidInput."""
        names = [field.name for field in fields(cls)]
        if not isinstance(given, Mapping) or not set(given) <= set(names):
            raise InvalidOption(
                f"quorum={given!r:.80}: give a coordq.Quorum, or a mapping with some of "
                f"{', '.join(names)}.",
                option="quorum",
            )
        values = dict(given)
        for name in _SHORTEST_S:
            text = values.get(name)
            if isinstance(text, str) and (seconds := parse_duration(text)) is not None:
                values[name] = seconds
        return cls(**values)


def write_header(task: str, quorum: Quorum) -> dict[str, str]:
    """Returns the header that asks for a verdict on a task."""
    return {HEADER: json.dumps({"task": task, **quorum.to_json()}, separators=(",", ":"))}


def read_header(headers: Mapping[str, str]) -> tuple[str, Quorum]:
    """Returns the judges' task and the quorum. Raises InvalidInput."""
    values = parse_object(headers.get(HEADER, ""))
    if "task" not in values:
        raise InvalidOption(
            "This task asks for no verdict: enqueue it with client.verdicts.enqueue.",
            option="quorum",
        )
    return check_name("task", values.pop("task")), Quorum.from_json(values)
