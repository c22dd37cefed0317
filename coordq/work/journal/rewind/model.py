"""The plan and preview of a rewind, step lookup by name, and advice on when to rewind."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile
from typing import Any, Final

from coordq.base.json_fields import JSONFields, parse_object, read_json
from coordq.base.wording import did_you_mean, join_names, titled_lists
from coordq.errors import Conflict, InvalidOption
from coordq.work.journal.model import (
    FAILED,
    REFUSED,
    STEP,
    SUCCEEDED,
    WAIT,
    Entry,
    describe_answer,
    read_wait_id,
)
from coordq.work.journal.parsed import ParsedJournal
from coordq.work.journal.timeline import ListedStep, list_steps
from coordq.work.tasks.model import Task, TaskState, step_name

NAMED_MAX: Final = 20
_TOGETHER_MS: Final = 100
"""How long after a step has ended a call may begin that the handler made at the same time."""


@dataclass(frozen=True, slots=True)
class RewindPreview(JSONFields):
    """What a retry from a step would do. `str()` returns a readable summary.

    Such a retry is a *rewind*. It drops the chosen step and everything after it, in the order in
    which `coordq show` lists the steps. A parallel step that began before the chosen one ended is
    kept if it has succeeded, unless the files of a workspace have changed in between. When one tool
    of an agent's turn fails, a sync tool beside it finishes and keeps its result. An async tool or
    a parallel step that the failure has interrupted runs again with the same
    `ctx.idempotency_key`. After `ctx.continue_as_new`, only the steps since that call are left.

    **What happens to the rest.**

    - Dropped steps run with all their attempts, and with a new `ctx.idempotency_key`. Readers of
      the stream get a drop for each.
    - Approvals are asked again, and an answer that names the old request is rejected.
    - A wait for a signal waits for the next one. The task never gets a signal twice, and the
      preview shows the dropped messages of a chat.
    - Children are spawned again, with new IDs. Unfinished ones are cancelled first, at any depth,
      even if they are detached. The rewind waits up to 10 seconds for them to stop. If a child with
      a unique key is still running then, the rewind is rejected, and you can try again later.
    - Messages and tasks from the dropped part are sent again, unless they have a `key` or an `id`.
    - A checkpoint is dropped, so `ctx.state` is None, and the handler replays its earlier steps. A
      task that has succeeded has no checkpoint any more, so put work into steps if a rewind must
      not repeat it.
    - Spending still counts. Pass `budget` to raise the cap.

    A retry without a step keeps every failure that the handler has acted on. It warns of that, and
    so does `coordq why`.

    **Held tasks.** Choose a step before the first difference, or the task is held again. Its open
    waits are withdrawn, together with their answers. The preview names each dropped answer,
    including the one that has woken the task. Send such a signal again afterwards, or resume the
    task instead, which keeps it. If a worker is trying the task, the rewind waits for up to 10
    seconds. A task whose clean-up is held cannot be rewound until it has ended.

    **When a rewind is rejected.** The task must be held or have ended, and must still be stored. A
    rewind also raises Conflict if other work may have used the task's outcome:

    - Its parent, or another task, has received its result or handled its failure. Rewind that task
      instead.
    - Such a task is running, and could read the outcome at any moment.
    - Such a task has continued as new since, so its journal no longer tells what it has received.
    - It has succeeded, and a task depends on it, or it belongs to an item of a plan.
    - It is a node of a flow, and either it or the flow has succeeded, or a node has started because
      of its failure.

    A failure that only made others fail does not count. A failed flow continues when you rewind its
    node. If a parent failed because of its child, rewind the child, and then retry the parent.
    It is unknown whether a client, or a task that has since been deleted, has used the result.
    """

    id: str
    version: int
    """The task's version. Pass it as `expected_version` to rewind only an unchanged task."""
    from_step: str
    steps: tuple[str, ...]
    """The steps that run again if the handler reaches them."""
    kept_steps: tuple[str, ...]
    """The steps whose stored outcomes are kept."""
    waits: tuple[str, ...]
    """The approvals that are asked again, and the other waits that are repeated."""
    children: tuple[str, ...]
    """The keys of the children that will be spawned again."""
    cancels: tuple[str, ...]
    """The IDs of the unfinished children and descendants that the rewind cancels."""
    drops_checkpoint: bool
    withdrawn_waits: tuple[str, ...] = ()
    """A held task's pending waits, which are withdrawn along with any answers they received."""

    def _lists(self) -> dict[str, tuple[str, ...]]:
        """Returns the preview's lists, keyed by their display titles."""
        return {
            "Steps that run again": self.steps,
            "Steps that are kept": self.kept_steps,
            "Waits that are repeated": self.waits,
            "Open waits that are withdrawn": self.withdrawn_waits,
            "Children that are spawned again": self.children,
            "Children that are cancelled first": self.cancels,
        }

    def __str__(self) -> str:
        lines = titled_lists(self._lists(), NAMED_MAX)
        if self.drops_checkpoint:
            lines.append("The checkpoint is dropped, so all code outside steps runs again.")
        return "\n".join(lines)


@dataclass(frozen=True, slots=True)
class RewindPlan:
    """The data needed to preview or perform a rewind."""

    task: Task
    step: Entry
    preview: RewindPreview
    dropped_children: Sequence[Task]
    dropped_nodes: Sequence[str]
    """The IDs of the discarded child tasks that a retry of their flow must not run again."""
    needed_again: Sequence[str]
    """The IDs of the tasks whose results the new run will read again.

    This task stopped keeping those results from expiring when it succeeded, so the rewind must
    protect them again.
    """
    versions: Mapping[str, int]
    """The `Task.version` of each unfinished task that might still use this task's outcome.

    The rewind script compares the versions to detect changes since the plan was made.
    """
    journal_length: int
    kept: Sequence[str]
    """The calls that are kept although they ended after the step. See `calls_beside`."""


def cannot_rewind(task: Task, reason: str, advice: str = "Enqueue a new task instead") -> Conflict:
    """Builds the Conflict error for a task that cannot be rewound."""
    message = f"Task {task.id} cannot be retried from a step: {reason}. {advice}."
    return Conflict(message, id=task.id, state=task.state.value)


def find_step(task_id: str, journal: ParsedJournal, name: str) -> Entry:
    """Returns the last entry of the step that a user has named. Raises InvalidOption."""
    steps = journal.last_attempts()
    # Try each way of naming a step. The exact ID comes first, because a user's step key may itself
    # look like an ID, such as `page#2`.
    for spell in (str, _without_occurrences, _own_key, _as_listed, step_name):
        matches = [step for step in steps if spell(step.id) == name]
        if len(matches) == 1:
            return matches[0]
        if matches:
            choices = join_names([step.id for step in matches], NAMED_MAX)
            message = f"Task {task_id} has several steps {name!r}. Name one of them: {choices}."
            raise InvalidOption(message, option="from_step")
    for row in list_agent_steps(journal):
        if row.label == name:
            return find_step(task_id, journal, row.retry_from)
    names = list(step_labels(journal).values())
    hint = did_you_mean(name, names) or "."
    known = f"Its steps are {join_names(names, NAMED_MAX)}" if names else "It has stored no steps"
    raise InvalidOption(f"Task {task_id} has no step {name!r}{hint} {known}.", option="from_step")


def calls_beside(journal: ParsedJournal, step: Entry, since: int) -> list[str]:
    """Returns the steps that ran in parallel with `step`, and their calls, unless they have failed.

    The handler made them before it had the outcome of `step`, so they cannot depend on it. They
    keep their results, or their idempotency keys if they were interrupted or awaited a retry. Only
    entries after the number `since` are considered.
    """
    kept: list[Entry] = []
    entries = journal.interrupted_steps() + journal.calls() + journal.last_attempts()
    calls = {entry.call: entry for entry in entries}
    later = [entry for entry in calls.values() if entry.number >= since]
    later.sort(key=lambda entry: entry.number)
    # From the first change on, a step would restore files that the dropped steps have written.
    later = list(takewhile(lambda entry: not entry.changes, later))
    for entry in later:
        may_be_kept = entry.kind == STEP and entry.status not in {FAILED, REFUSED}
        if may_be_kept and entry.number > since and _is_beside(journal, entry, step):
            kept.append(entry)
    ids = {entry.id for entry in kept}
    for entry in reversed(later):  # A step ends after the calls inside it.
        if entry.parent in ids:
            ids.add(entry.id)
            kept.append(entry)
    return list(dict.fromkeys(entry.call for entry in kept))


def _is_beside(journal: ParsedJournal, entry: Entry, step: Entry) -> bool:
    if entry.id == step.id or step.id.startswith(f"{entry.id}/"):
        return False
    if entry.parent and not step.id.startswith(f"{entry.parent}/"):
        return False  # The step around it decides.
    if attempts := journal.retries.get(entry.call):
        entry = attempts[min(attempts)]  # The first attempt tells when the handler made the call.
    # A run that has skipped `step` may have got its outcome through `ctx.state`.
    if not entry.parallel or entry.skipped_entries >= step.number:
        return False
    if entry.after:
        received = journal.outcomes.get(entry.after)
        return received is not None and received.number < step.number
    # No call has an `after` until the run's first branch, even if it follows `step` directly.
    if _has_run_alone(journal, step, entry.parent):
        return False
    # The time decides, since an older release's run may have skipped `step` without saying so.
    return entry.ended_ms - entry.duration_ms < step.ended_ms + _TOGETHER_MS


def _has_run_alone(journal: ParsedJournal, step: Entry, parent: str) -> bool:
    """Returns whether `step`, or the step around it, was the only open call in `parent`."""
    while step.parent != parent:
        outer = journal.outcomes.get(f"{STEP} {step.parent}")
        if outer is None:
            return False
        step = outer
    return not step.parallel


def list_agent_steps(journal: ParsedJournal) -> list[ListedStep]:
    """Returns the steps that lists name by their summaries instead of their keys."""
    entries = journal.last_attempts()
    if not any(entry.summary for entry in entries):
        return []
    rows = list_steps([journal.step_record(entry) for entry in entries])
    return [row for row in rows if row.has_generated_key]


def step_labels(journal: ParsedJournal) -> dict[str, str]:
    """Returns the names that `--from` accepts and lists show, by step ID, without bookkeeping."""
    labels = {row.step_id: row.label for row in list_agent_steps(journal)}
    return {
        step.id: labels.get(step.id) or step_name(step.id)
        for step in journal.last_attempts()
        if step.id in labels or not step.summary
    }


def _label(journal: ParsedJournal, step_id: str) -> str:
    return step_labels(journal).get(step_id) or step_name(step_id)


def _without_occurrences(step_id: str) -> str:
    return re.sub(r"#\d+(?=/|$)", "", step_id)


def _own_key(step_id: str) -> str:
    return _without_occurrences(re.split(r"#\d+/", step_id)[-1])


def _as_listed(step_id: str) -> str:
    key, _, occurrence = step_id.rpartition("#")
    return key if occurrence == "1" else f"{key} #{occurrence}"


def name_wait(wait: Entry, *, is_held: bool) -> str:
    """Formats a wait for a rewind preview, such as `approval deploy (rejected by ann)`."""
    outcome = parse_object(wait.body)
    # Show the signal's value, because the rewind discards its only copy.
    if outcome.get("is_own_signal"):
        return f"{read_wait_id(wait.id)} (received {outcome['value']!r:.80}, which is dropped)"
    # Show the wait's answer if the user might not expect the rewind to discard it. That applies to
    # a rejection, and to an answer that the handler has not received yet, as is typical for a held
    # task.
    has_news = wait.is_rejection or is_held or not wait.number
    return f"{read_wait_id(wait.id)}{describe_answer(wait) if has_news else ''}"


def awaited_tasks(entry: Entry) -> dict[str, Any]:
    """Returns the outcomes of awaited tasks that are stored in a journal entry, by task ID."""
    body = read_json(entry.body) if entry.kind == WAIT else None
    return body.get("tasks", {}) if isinstance(body, dict) else {}


def rewind_advice(task: Task, journal: ParsedJournal) -> str:
    """Suggests a rewind if a plain retry would repeat the task's error. Otherwise returns ""."""
    is_over_budget = task.reason == "budget-exceeded"
    if journal.stopped_at:
        cause = f"{_describe_clean_up(task, journal)} A plain retry cannot continue it."
    elif is_over_budget and not _has_handled_own_error(task, journal):
        # Suggest nothing, because a plain retry with a higher budget is enough. It continues with
        # the call that the budget blocked.
        return ""
    elif failure := _lasting_failure(task, journal):
        cause = f"Its handler has acted on {failure}, so a plain retry gets that error again."
    else:
        return _advice_on_response(task, journal)
    steps = list(step_labels(journal).values())
    if not steps:
        return f"{cause} Enqueue a new task instead."
    command = f"coordq retry {task.id} --from STEP"
    if is_over_budget and task.spec.budget is not None:
        command += " --budget UNITS"
    # Let the user choose the step. The failed step may be the wrong choice, because the handler may
    # have undone earlier steps as well, as a saga does.
    return (
        f"{cause} Use `{command}`, with the first step whose work is "
        f"missing or was undone. Its steps are {join_names(steps, NAMED_MAX)}."
    )


def _advice_on_response(task: Task, journal: ParsedJournal) -> str:
    """Names the model call whose stored response has caused the task's error, if there is one."""
    name = str((task.error or {}).get("retry_from", ""))
    if not name or task.args_deleted or task.superseded:
        return ""
    with suppress(InvalidOption):
        name = _label(journal, find_step(task.id, journal, name).id)
    command = f"coordq retry {task.id} --from {shlex.quote(name)}"
    return f"A plain retry would replay the same response. Ask the model again: `{command}`."


def _has_handled_own_error(task: Task, journal: ParsedJournal) -> bool:
    # Check whether the handler had caught the error that finally failed the task. Compare the error
    # messages, because a budget error that ends the run has no journal entry to compare.
    message = (task.error or {}).get("message")
    handled = [entry for entry in _failures(journal) if entry.call in journal.handled]
    return any(parse_object(entry.body).get("message") == message for entry in handled)


def _failures(journal: ParsedJournal) -> list[Entry]:
    return [entry for entry in journal.outcomes.values() if entry.status in {FAILED, REFUSED}]


def _describe_clean_up(task: Task, journal: ParsedJournal) -> str:
    for step in journal.last_attempts():
        if step.number > journal.stopped_at and step.status != SUCCEEDED and not step.parent:
            name = _label(journal, step.id)
            return f"Its clean-up step {name!r} has failed; see `coordq show {task.id}`."
    return "Its handler has started clean-up steps."


def _lasting_failure(task: Task, journal: ParsedJournal) -> str:
    if task.state is not TaskState.FAILED:
        return ""
    failed_step = str((task.error or {}).get("step", ""))
    if f"{STEP} {failed_step}" in journal.handled:
        return f"the failure of step {_label(journal, failed_step)!r}"
    failures = [entry for entry in _failures(journal) if not entry.parent]
    if any(entry.call not in journal.handled for entry in failures):
        return ""  # The handler did not handle this failure, so a plain retry may succeed.
    if journal.clean_up is not None or journal.inner_clean_ups:
        return "an error outside its steps"
    if not failures:
        return ""
    last = failures[-1]
    name = str(read_wait_id(last.id)) if last.kind == WAIT else _label(journal, last.id)
    return f"the failure of {last.kind} {name!r}"
