"""Says what must be true of a case and of Redis in the end. Each check yields its complaints."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from coordq import Client
from coordq.base.ids import shard_of
from coordq.engine import keys
from coordq.engine.codes import DUE
from coordq.errors import Refused
from coordq.testing import check_replay
from coordq.work.jobs.keys import job_log, job_logs
from coordq.work.tasks.audit._sync.api import Audit
from coordq.work.tasks.options.model import DEFAULTS, make_template
from tests.lua_keys import lua_key
from tests.work.pairs.covering_array import matches
from tests.work.pairs.factors import (
    DURABLE_WORK,
    HELD,
    NEVER_STARTS,
    RATE_PERIOD_S,
    REFUSED,
    RETRIED_BY_HAND,
    STEP_COST,
    WAYS_WITH_FUNCTION,
    Case,
)
from tests.work.pairs.handlers import declare

if TYPE_CHECKING:
    from tests.work.pairs.runner import Trial

Complaints = Iterator[str]
Ending = tuple[str, str, int | None]
"""The state, the beginning of the reason, and the attempts if they are certain."""
CLOCK_STEP_S = 0.01
"""Redis counts whole milliseconds."""
SPEC_FIELDS = (
    *("queue", "priority", "role", "capabilities", "max_attempts", "timeout_ms"),
    *("expires_ms", "total_timeout_ms", "estimate_ms", "result_ttl", "tenant", "cost", "budget"),
)
CURRENT_OPTIONS = {"timeout", "total_timeout", "expires", "max_attempts", "backoff"}
LASTING_KEYS = {
    *("meta", "marks", "fence", "events", "counters", "outbox-numbers", "task-durations"),
    *("queue", "queues", "routes", "routes-version", "marker", "limits", "ordered-limits"),
    *("tenants", "tenant-starts", "workers", "worker-agents", "deploys", "releases"),
    *("agents", "agent-totals", "agent-workers", "external-agents", "offline-agents"),
    *("catalog", "catalog-agent", "catalog-schemas", "catalog-tasks", "catalog-versions"),
    *("catalog-applications", "catalog-manifests", "catalog-sequence"),
    *("catalog-workers", "blobs", "blob-counts", "blob-holds", "blobs-purged"),
    *("blob-origins", "worker-leases", "job-logs"),
}
"""The kinds of key that belong to the namespace. All others have to expire or to be deleted."""
OUTLIVING_KEYS = {"bill", "gone", "known-id", "log", "log-nonce", "progress"}
"""The kinds of key that belong to a task, and expire later than its record."""


def complaints_about(trial: Trial) -> Complaints:
    refusals = [word for word, pattern in REFUSED if matches(pattern, trial.case.row)]
    if refusals:
        yield from check_refusal(trial, refusals)
    elif trial.task is None:
        yield f"It has no task. {trial.refusal}"
    else:
        for check in CHECKS:
            yield from check(trial)


def check_refusal(trial: Trial, words: list[str]) -> Complaints:
    message = trial.refusal
    if trial.task is not None:
        # Only a run shows what a batch calls, and only a result gives a key from another node.
        is_known_late = "batch" in words or trial.case["way"] in {"flow_by_name", "map"}
        if not is_known_late or trial.task.state != "failed" or trial.task.attempt > 1:
            yield f"It was not refused, but is {trial.task.state}."
            return
        message = str(trial.task.error)
    if not any(word in message for word in words):
        yield f"Its refusal does not name {words}: {message}"


def expected_ending(case: Case, *, is_superseded: bool) -> Ending:
    attempts = case.task_options().get("max_attempts", 9)
    after_its_error = 1 if case["no_retry_on"] else attempts
    after_other_errors = 1 if case["retry_on"] else attempts
    error = ("failed", "exception", after_its_error)
    timeout = ("failed", "timeout", after_other_errors)
    # The crash of a worker's child uses up no attempt, unlike that of an isolated process.
    crashes: Ending = ("failed", "poison", None)
    one_crash: Ending = ("succeeded", "", 1)
    if case.is_isolated:
        crashes = ("failed", "crashed", after_other_errors)
        one_crash = ("succeeded", "", 2) if after_other_errors > 1 else crashes
    endings: dict[str, Ending] = {
        "returns": ("succeeded", "", 1),
        "fails once": ("succeeded", "", 2) if after_its_error > 1 else error,
        "always fails": error,
        # The retry of a superseded task is refused, since it would overwrite the later call.
        **dict.fromkeys(RETRIED_BY_HAND, ("failed" if is_superseded else "succeeded", "", 1)),
        **dict.fromkeys(HELD, ("succeeded", "", 1)),
        "crashes once": one_crash,
        "always crashes": crashes,
        "times out": timeout,
        "hangs": timeout,
        "passes its total timeout": ("failed", "deadline", None),
        "expires": ("failed", "expired", 0),
        "is cancelled before it starts": ("cancelled", "", 0),
        "is cancelled while it runs": ("cancelled", "", None),
        "is cancelled while it waits": ("cancelled", "", None),
        "is cancelled by force": ("cancelled", "", None),
    }
    return endings[case["ending"]]


def was_replaced(trial: Trial) -> bool:
    """Whether its duplicate came just when a run was interrupted, and gave it new arguments."""
    return trial.duplicate == "late" and trial.task.args["part"] == "duplicate"


def check_ending(trial: Trial) -> Complaints:
    task = trial.task
    if was_replaced(trial):
        return
    is_superseded = bool(trial.duplicate_ids) and task.superseded
    state, reason, attempts = expected_ending(trial.case, is_superseded=is_superseded)
    if task.state != state or not (task.reason or "").startswith(reason):
        yield f"It should be {state} ({reason}), but is {task.state}: {task.error}"
    elif attempts not in (None, task.attempt):
        yield f"It took {task.attempt} attempts instead of {attempts}."
    if task.state == "succeeded" and task.result != trial.case.name + trial.case.padding:
        yield f"Its result is {task.result!r:.80}."
    if trial.case["ending"] in NEVER_STARTS and trial.notes("started"):
        yield "Its handler has run."
    if trial.case["ending"] in HELD and not trial.notes("hold ended"):
        yield "It was not held."


def check_helpers(trial: Trial) -> Complaints:
    task = trial.task
    for helper in trial.helpers():
        may_be_cancelled = helper.name == "parent" and task.state == "cancelled"
        if helper.state != "succeeded" and not (may_be_cancelled and helper.state == "cancelled"):
            yield f"Its {helper.name} is {helper.state}: {helper.error}"


def check_options(trial: Trial) -> Complaints:
    case = trial.case
    options = case.task_options()
    if trial.was_retried and case["options_in"] == "call" and "current" in case["ending"]:
        options = {name: options[name] for name in options.keys() - CURRENT_OPTIONS}
    wanted = make_template(case.name, DEFAULTS.merge(**options)).spec
    for field in SPEC_FIELDS:
        value, stored = getattr(wanted, field), getattr(trial.task.spec, field)
        is_agents_own = case["way"] == "a2a" and field in {"role", "capabilities"}
        if value is not None and stored != value and not is_agents_own:
            yield f"Its {field} is {stored!r} instead of {value!r}."
    backoff = trial.task.spec.backoff
    if "backoff" in options and (backoff is None or backoff._ceiling(2) != case["backoff"]):
        yield f"Its backoff is {backoff}."
    if trial.own_options.get("id", trial.task.id) != trial.task.id:
        yield "It has not got the chosen id."
    if case["assignee"] and trial.task.spec.assignee != case.name:
        yield f"Its assignee is {trial.task.spec.assignee!r}."


def check_starts(trial: Trial) -> Complaints:
    case = trial.case
    options = case.task_options()
    wanted = make_template(case.name, DEFAULTS.merge(**options)).spec
    delay = options.get("delay", 0)
    earliest = trial.own_options.get("at", trial.enqueued_at + delay)
    for start in trial.notes("started"):
        if start["time"] < earliest - CLOCK_STEP_S:
            yield f"It started {earliest - start['time']:.3f} s too early."
        if start["queue"] != wanted.queue or wanted.headers.items() - start["headers"].items():
            yield f"Its handler saw another queue or other headers: {start}"
        if (start["tenant"] or "") != (wanted.tenant or ""):
            yield f"Its handler saw the tenant {start['tenant']!r}."


def check_steps(trial: Trial) -> Complaints:
    returned = set()
    for entry in trial.notes("step ran", "step returned"):
        if entry["event"] == "step returned":
            returned.add(entry["key"])
        elif entry["key"] in returned:
            yield f"Its step {entry['key']!r} ran again."
    is_cleaned_up = any(key.startswith("clean up") for key in returned)
    if trial.case["ending"] == "is cancelled while it waits" and not is_cleaned_up:
        yield "Its clean-up step has not run."
    # The children of a task that is cancelled by force are cancelled in the usual way.
    is_through_parent = trial.case["cancels"] != "the task" and trial.task.spec.parent
    if trial.case["ending"] == "is cancelled by force" and is_cleaned_up and not is_through_parent:
        yield "Its clean-up step has run."


def check_children(trial: Trial) -> Complaints:
    children = {child for entry in trial.notes("spawned") for child in entry["ids"]}
    if len(children) > 2:
        yield f"It has {len(children)} children instead of 2."
    for child in map(trial.client.tasks.get, children):
        if child.spec.tenant != trial.task.spec.tenant:
            yield f"Its child has the tenant {child.spec.tenant!r}."
        if trial.case["budget"] and trial.task.id not in child.spec.inherited_budgets:
            yield "Its child has not inherited the budget."


def check_limits(trial: Trial) -> Complaints:
    case = trial.case
    exclusive = {trial.task.id}
    if case["limits"] in {"concurrency", "key", "{tenant}", "ordered", "of its tenant"}:
        exclusive.add("limit")
    if case["unique"] == "keep-last":
        exclusive.add("name")
    for what in exclusive.intersection(entry["what"] for entry in trial.notes("overlap")):
        yield f"Two runs with the same {'id' if what == trial.task.id else what} overlapped."
    rivals = trial.notes("rival started")
    if case["limits"] == "ordered" and case["ending"] not in RETRIED_BY_HAND:
        for state in {rival["saw"] for rival in rivals} - {trial.task.state}:
            yield f"The next task of its ordered key started while it was {state}."
    if case["limits"] == "rate" and trial.notes("started"):
        # A slow machine moves starts closer together, but never makes the last one earlier.
        starts = [trial.notes("started")[0], *rivals]
        earliest = trial.enqueued_at + RATE_PERIOD_S * len(trial.rival_ids)
        if max(start["time"] for start in starts) < earliest - CLOCK_STEP_S:
            yield "Its rivals started sooner than its rate allows."


def check_worker_limits(trial: Trial) -> Complaints:
    case, starts = trial.case, trial.notes("started")
    if any(start["slots"] > case["concurrency"] for start in starts):
        yield "Its process ran more tasks at once than `concurrency`."
    if case["threads"] and any(start["threads"] > case["threads"] for start in starts):
        yield "Its process ran more sync handlers at once than `threads`."


def check_duplicate(trial: Trial) -> Complaints:
    """The duplicate was sent after the task had started."""
    expected = {"reject": "rejected", "debounce": "created", "keep-last": "created"}
    wanted = expected.get(trial.case["unique"], "dropped")
    if trial.duplicate not in {"", "late", wanted}:
        yield f"Its duplicate was {trial.duplicate} instead of {wanted}."
    wanted_tasks = 1 + len(trial.duplicate_ids)
    if (tasks := len(trial.client.tasks.list(name=trial.case.name))) != wanted_tasks:
        yield f"There are {tasks} tasks with its name instead of {wanted_tasks}."


def check_spending(trial: Trial) -> Complaints:
    """A step that was interrupted may or may not count."""
    case = trial.case
    at_least = STEP_COST * len({entry["key"] for entry in trial.notes("step returned")})
    at_most = STEP_COST * len(trial.notes("step ran"))
    if case["budget"]:
        (budget,) = trial.client.tasks.budgets(trial.task.id)
        if not at_least <= budget.spent <= at_most:
            yield f"Its budget counts {budget.spent} instead of {at_least}."
    if case["limits"] == "quota":
        spent = trial.client.limits.get(case.limit).spent
        if spent < at_least:
            yield f"Its quota counts {spent}, but it has spent {at_least}."


def check_lifetimes(trial: Trial) -> Complaints:
    task, engine = trial.task, trial.client.engine
    shard = shard_of(task.id)
    root = keys.root(trial.client.namespace, shard)
    ends_at = engine.execute(shard, "PEXPIRETIME", keys.task(root, task.id))
    if ends_at < 0:
        return  # something needs it, or it is a dead letter
    if trial.case["result_ttl"] and ends_at < task.since_ms + trial.case["result_ttl"] * 999:
        yield "Its record expires before its result_ttl."
    for name in _texts(trial.client, shard, "KEYS", f"{root}*{task.id}*"):
        kind = name.removeprefix(root).partition(":")[0]
        if (
            kind not in OUTLIVING_KEYS
            and engine.execute(shard, "PEXPIRETIME", name) > ends_at + 1000
        ):
            yield f"Its key {kind} outlives its record."


def check_journal(trial: Trial) -> Complaints:
    """Comes last, because the replay adds to the notes."""
    case = trial.case
    if case["work"] not in DURABLE_WORK or case["ending"] not in {"returns", *HELD}:
        return
    if was_replaced(trial):
        return
    if case["work"] == "checkpoint":
        return  # it was deleted at the success, so the replay would snooze again
    agent = declare(case, trial.folder).handler.agent
    try:
        check_replay(trial.client.tasks.journal(trial.task.id), agent, timeout=600)
    except Refused as error:
        yield f"Its own code does not match its journal: {error}"


CHECKS = (
    *(check_ending, check_helpers, check_options, check_starts, check_steps, check_children),
    *(check_limits, check_worker_limits, check_duplicate, check_spending, check_lifetimes),
    check_journal,
)


def check_hooks(trial: Trial) -> Complaints:
    """Needs idle workers, since `on_end` is called some time after the end."""
    case, task = trial.case, trial.task
    if not case["middleware"] or task is None or was_replaced(trial):
        return
    ends = [entry for entry in trial.notes("on_end") if entry["id"] == task.id]
    may_be_undeclared = case["before_worker"] and case["way"] not in WAYS_WITH_FUNCTION
    may_be_missed = may_be_undeclared and not trial.notes("started")
    if task.state not in [entry["state"] for entry in ends] and not may_be_missed:
        yield f"It is {task.state}, but on_end got {ends}."
    if not all(entry["has_args"] for entry in ends):
        yield "on_end has not got its arguments."
    errors = [entry["type"] for entry in trial.notes("on_error")]
    if case["ending"] in {"fails once", "always fails"} and "PlannedError" not in errors:
        yield f"on_error got {errors}."
    enqueued = [entry["id"] for entry in trial.notes("after_enqueue") if entry["part"] == "first"]
    if case["way"] in WAYS_WITH_FUNCTION and case["way"] != "schedule" and enqueued != [task.id]:
        yield f"after_enqueue got {enqueued}."


def task_records(client: Client) -> list[str]:
    """Returns the keys of all tasks that Redis still has."""
    records = []
    for shard in range(client.engine.shards):
        pattern = keys.task(keys.root(client.namespace, shard), "*")
        records += _texts(client, shard, "KEYS", pattern)
    return records


def check_recycling(trials: list[Trial], max_tasks: int) -> Complaints:
    starts = Counter(start["pid"] for trial in trials for start in trial.notes("started"))
    del starts[os.getpid()]  # the replays of `check_journal`
    for pid, count in starts.items():
        if max_tasks and count > max_tasks:
            yield f"Process {pid} has started {count} tasks."


def check_indexes(client: Client) -> Complaints:
    for shard in range(client.engine.shards):
        for finding in Audit(client.engine, shard, dry_run=True).run().findings:
            yield f"The audit reports {finding}"


def leftover_keys(client: Client) -> list[str]:
    """Describes the keys that would stay for ever, although nothing needs them."""
    retained = _retained_ids(client)
    leftovers = []
    for shard in range(client.engine.shards):
        root = keys.root(client.namespace, shard)
        names = _texts(client, shard, "KEYS", f"{root}*")
        job_ids = _texts(client, shard, "ZRANGE", job_logs(root), 0, -1)
        logs_to_review = {job_log(root, job_id) for job_id in job_ids}
        for name in names:
            kind, _, rest = name.removeprefix(root).partition(":")
            if kind == "due":
                members = _texts(client, shard, "ZRANGE", name, 0, -1)
                timers = [member for member in members if not member.startswith(DUE.RETENTION)]
                leftovers += [f"The timer {timer} stays." for timer in timers]
            elif kind in LASTING_KEYS or rest in retained or name in logs_to_review:
                continue
            elif client.engine.execute(shard, "PTTL", name) == -1:
                leftovers.append(f"The key {name} stays: {_content(client, shard, name)!r:.300}")
    return sorted(leftovers)


def _retained_ids(client: Client) -> set[str]:
    """Returns the tasks that a timer will let go, and all that these need until then."""
    found: set[str] = set()
    for shard in range(client.engine.shards):
        due = keys.due(keys.root(client.namespace, shard))
        members = _texts(client, shard, "ZRANGE", due, 0, -1)
        found |= {member[1:] for member in members if member.startswith(DUE.RETENTION)}
    unread = list(found)
    while unread:
        shard = shard_of(task_id := unread.pop())
        needs = lua_key(keys.root(client.namespace, shard), "needs:<task_id>", task_id)
        needed = set(_texts(client, shard, "LRANGE", needs, 0, -1))
        unread += needed - found
        found |= needed
    return found


def _texts(client: Client, shard: int, *command: Any) -> list[str]:
    reply: Any = client.engine.execute(shard, *command)
    return [text.decode() for text in reply]


def _content(client: Client, shard: int, name: str) -> Any:
    readers: dict[Any, tuple[Any, ...]] = {
        b"hash": ("HGETALL", name),
        b"list": ("LRANGE", name, 0, -1),
        b"set": ("SMEMBERS", name),
        b"string": ("GET", name),
        b"zset": ("ZRANGE", name, 0, -1),
    }
    kind = client.engine.execute(shard, "TYPE", name)
    return client.engine.execute(shard, *readers[kind]) if kind in readers else kind
