"""Chooses and names the steps that the dashboard and `coordq show` list."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from coordq.work.journal.model import FAILED, SUCCEEDED, StepRecord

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
    """The ID of the step to rewind to. For a tool, that may be the record of its start."""

    @property
    def has_generated_key(self) -> bool:
        """Whether an integration has generated the step's key, so that `label` replaces it."""
        return self.step.summary is not None or not self.label.startswith(self.step.key)


def list_steps(steps: Sequence[StepRecord]) -> list[ListedStep]:
    """Returns a row for each step, apart from records and from nodes that their calls name."""
    calls = [step for step in steps if step.summary and step.summary.node]
    callers = {step.key.rpartition("#")[0] for step in calls}
    counts: Counter[str] = Counter()
    records: set[str] = set()
    rows = []
    for step in steps:
        step_id = f"{step.key}#{step.occurrence}"
        name, number, status = step.key, step.occurrence, step.status
        if summary := step.summary:
            status = FAILED if summary.is_error else status
            is_caller = summary.kind == "node" and step.key in callers
            is_bookkeeping = summary.kind == "record" or is_caller
            if is_bookkeeping and status == SUCCEEDED and not step.changed_files:
                records.add(step_id)
                continue
            if summary.title:
                name = summary.title
                counts[name] += 1
                number = counts[name]
        outer, separator, own_id = step_id.rpartition("/")
        start_id = f"{outer}{separator}{START}{own_id}"
        retry_from = start_id if start_id in records else step_id
        # A retry from an earlier start would also repeat this step, which has ended in between. So
        # keep only the starts of the tools that this step is a part of.
        records = {one for one in records if step_id.startswith(one.replace(START, "", 1) + "/")}
        label = f"{name} #{number}" if number > 1 else name
        rows.append(ListedStep(label, step_id, step, status, retry_from))
    titles = {row.step_id: row.label for row in rows if row.step.summary}
    return [row if row.step.summary else _label_nested_step(row, titles) for row in rows]


def _label_nested_step(row: ListedStep, titles: Mapping[str, str]) -> ListedStep:
    """Names a tool's own step like `tool refund/charge`, since its key begins with the tool's."""
    outer = row.label
    while outer := outer.rpartition("/")[0]:
        if outer in titles:
            return row._replace(label=titles[outer] + row.label.removeprefix(outer))
    return row
