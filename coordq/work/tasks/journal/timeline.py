"""Chooses and names the steps that the dashboard and `coordq show` list."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple

from coordq.work.tasks.journal.model import FAILED, SUCCEEDED, StepRecord

START: Final = "start "
"""The prefix of the record that `durable_models` stores before it calls a tool."""


class ListedStep(NamedTuple):
    """One row of a list of steps."""

    label: str
    """Such as `draft`, `model gpt-5 #3` or `tool refund`. `coordq retry --from` accepts it."""
    step_id: str
    step: StepRecord
    status: str
    """The step's status, or `failed` if a tool has returned its error to the model."""
    retry_from: str
    """The ID of the first step that has to be dropped for this one to run again."""


def list_steps(steps: Sequence[StepRecord]) -> list[ListedStep]:
    """Returns a row for each step, apart from records and from nodes whose calls have rows."""
    ids = {f"{step.key}#{step.occurrence}": step for step in steps}
    calls = [step for step in steps if step.summary and step.summary.kind != "record"]
    callers = {step.key.rpartition("#")[0] for step in calls}
    counts: Counter[str] = Counter()
    rows = []
    for step_id, step in ids.items():
        name, number, status, first_id = step.key, step.occurrence, step.status, step_id
        if summary := step.summary:
            is_hidden = summary.kind == "record" or (summary.kind == "node" and step.key in callers)
            if is_hidden and status == SUCCEEDED and not summary.is_error:
                continue
            if summary.kind != "record":
                name = f"{summary.kind} {summary.name}".strip()
                counts[name] += 1
                number = counts[name]
            status = FAILED if summary.is_error else status
            outer, separator, own_id = step_id.rpartition("/")
            if summary.kind == "tool" and (start_id := outer + separator + START + own_id) in ids:
                first_id = start_id
        label = f"{name} #{number}" if number > 1 else name
        rows.append(ListedStep(label, step_id, step, status, first_id))
    return rows
