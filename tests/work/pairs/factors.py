"""The table of features whose pairs are tried. The first value of each factor is the usual one."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from coordq import Backoff, Batch
from coordq.work.values.blob_reference import INLINE_MAX
from tests.work.pairs.covering_array import Factors, Pattern, Row

WORKER_OPTIONS: Factors = {
    "processes": (1, 2),
    "concurrency": (16, 1, 2),
    "threads": (0, 1),
    "queues": ("in turns", "in order", "by weight"),
    "max_cached_runs": (200, 0),
    "max_tasks": (0, 5),
    "max_rss_mb": (0, 100),
    "burst": (False, True),
    "reload": (False, True),
    "preload": (False, True),
    "drain_timeout_s": (30, 0),
    "log_tasks": (True, False),
}
WORKERS: Factors = {
    **WORKER_OPTIONS,
    "shards": (1, 2),
    "deploy": (False, True),  # the worker is reloaded or restarted while a handler runs
}
WORKER_OPTIONS_LEFT_OUT = {
    "Every worker of the test sets them.": ("targets", "url", "namespace"),
    "They describe the worker, and no task depends on them.": (
        *("name", "zone", "labels", "release", "log_format", "log_level"),
    ),
    "They start services beside the tasks.": (
        *("consensus", "gossip", "gossip_advertise", "gossip_seeds", "health_port", "health_host"),
    ),
    "Values short enough to matter would misfire on a busy machine.": (
        *("beat_s", "lease_s", "stall_after_s", "stall_policy"),
    ),
    "Users cannot set them.": ("may_restart", "program", "spawner_fds"),
    "It runs RQ's jobs instead of tasks.": ("rq",),
}

TASK_OPTIONS: Factors = {
    "queue": (None, "mail"),
    "priority": (None, "critical", "low"),
    "delay": (None, 0.2),
    "at": (None, "soon"),
    "id": (None, "chosen"),
    "unique": (None, "return", "reject", "throttle", "replace", "debounce", "keep-last"),
    "max_attempts": (None, 1, 3),
    "backoff": (None, 0.01),
    "timeout": (None, 900),
    "expires": (None, 1200),
    "total_timeout": (None, 1500),
    "estimate": (None, 3),
    "result_ttl": (None, 3600),
    "role": (None, "clerk"),
    "capabilities": (None, "smtp"),
    "assignee": (None, "its agent"),
    "on_full": (None, "reject", "shed", "force"),  # only with "force" is the queue really full
    "on_full_timeout": (None, 4),
    "headers": (None, "team"),
    "force": (None, True),
    "limits": (None, "concurrency", "key", "{tenant}", "ordered", "rate", "quota", "of its tenant"),
    "cost": (None, 2),
    "tenant": (None, "own"),
    "budget": (None, 500),
    "retry_on": (None, "its error"),
    "no_retry_on": (None, "its error"),
    "check_hints": (None, False),
    "validate_by": (None, "reviewer"),
}
TASK_OPTIONS_LEFT_OUT = {
    "The values of the factor `unique` set them.": ("unique_for", "on_duplicate"),
    "The values of the factor `handler` set them.": ("isolation", "batch"),
    "It matters only for steps that write files.": ("check_files",),
    "It is one of the ways to enqueue.": ("depends_on",),
    "Every task of the test sets it.": ("name",),
    "It stores the same schedule as the way `schedule` does.": ("schedule",),
}

FLOW_WAYS = ("flow", "flow_by_name", "flow_file", "map", "fallback", "callback", "spawn_in_flow")
WAITING_WAYS = ("depends_on", "spawn_after")
SCHEDULE_WAYS = ("schedule", "triggered_schedule")
SERVER_WAYS = ("http", "mcp", "a2a")
PLAN_WAYS = ("plan", "plan_run", "plan_run_in_task")
WAYS_WITHOUT_OPTIONS = ("flow_file", "fallback", *SERVER_WAYS)
WAYS_WITH_FUNCTION = ("delay", "delay_async", "typed_enqueue", "flow", "schedule", "with_signal")
SPAWNING_WAYS = ("spawn", "detached_spawn", "spawn_after", "spawn_in_flow")

DURABLE_WORK = (
    *("steps", "a step that is retried", "sleep", "signal", "approval", "wait_first"),
    *("children", "continue_as_new", "checkpoint", "sleep_until", "patched", "run_plan"),
)
CRASHES = ("crashes once", "always crashes")
RETRIED_BY_HAND = ("is retried by hand", "is retried with its current options")
HELD = ("is held and resumed", "is held and rewound")
CANCELLED_IN_WAIT = ("is cancelled while it waits", "is cancelled by force")
NEVER_STARTS = ("is cancelled before it starts", "expires")

TASKS: Factors = {
    "way": (
        *("delay", "delay_async", "typed_enqueue", "by_name", "many", "command", "with_signal"),
        *PLAN_WAYS,
        *("spawn", "detached_spawn", *WAITING_WAYS, *FLOW_WAYS, *SCHEDULE_WAYS, *SERVER_WAYS),
    ),
    "handler": ("async", "sync", "async isolated", "sync isolated", "async batch", "sync batch"),
    "work": ("nothing", *DURABLE_WORK, "blocks on a task", "is rate-limited"),
    "ending": (
        *("returns", "fails once", "always fails", *RETRIED_BY_HAND, *HELD, *CRASHES),
        *("times out", "hangs", "passes its total timeout", *NEVER_STARTS),
        *("is cancelled while it runs", *CANCELLED_IN_WAIT),
    ),
    "cancels": ("the task", "its parent or flow"),
    "middleware": (None, "hooks", "hooks that may span waits"),
    "values": ("small", "large", "blob"),  # its arguments and its result
    "options_in": ("decorator", "task_defaults", "call"),
    "before_worker": (False, True),  # it is enqueued before any worker has declared it
    **TASK_OPTIONS,
}
FACTORS: Factors = {**WORKERS, **TASKS}

MASKING = [("ending", ending) for ending in (*NEVER_STARTS, "passes its total timeout")]
VARIED = [factor for factor in TASKS if factor not in {"handler", "ending"}]  # those cost time


def given(factor: str) -> Any:
    """Returns the values of a factor besides the usual one."""
    return FACTORS[factor][1:]


BATCHES = ("async batch", "sync batch")
IN_CALL: Pattern = {"options_in": ["call"]}
WITH_SIGNAL: Pattern = {"way": ["with_signal"]}
ORDERED: Pattern = {"limits": ["ordered"]}

REFUSED: list[tuple[str, Pattern]] = [
    # A word that the error must contain, and the rows that get it.
    ("delay", {"at": given("at"), "delay": given("delay"), **IN_CALL}),
    ("delay", {"at": given("at"), "unique": ["debounce"]}),
    ("batch", {"handler": BATCHES, "validate_by": given("validate_by")}),
    ("batch", {"handler": BATCHES, "work": DURABLE_WORK}),
    ("batch", {"handler": BATCHES, "ending": (*CANCELLED_IN_WAIT, *HELD)}),
    ("batch", {"handler": BATCHES, **WITH_SIGNAL}),
    ("signal_with_start", {"unique": given("unique")[1:], **WITH_SIGNAL}),
    ("signal_with_start", {"id": given("id"), **WITH_SIGNAL}),
    ("signal_with_start", {"on_full": ["shed"], **WITH_SIGNAL}),
    ("ordered", {"shards": [2], **ORDERED, **WITH_SIGNAL}),
    ("unique", {"way": (*FLOW_WAYS, *WAITING_WAYS, *SCHEDULE_WAYS), "unique": given("unique")}),
    ("unique", {"way": PLAN_WAYS, "unique": given("unique")}),
    ("unique", {"way": ["a2a"], "unique": given("unique"), "shards": [2]}),
    ("at", {"way": (*FLOW_WAYS, *WAITING_WAYS, *SCHEDULE_WAYS), "at": given("at")}),
    ("id", {"way": (*FLOW_WAYS, *SPAWNING_WAYS, *SCHEDULE_WAYS, *PLAN_WAYS), "id": given("id")}),
    ("on_full", {"way": FLOW_WAYS, "on_full": given("on_full"), **IN_CALL}),
    ("shed", {"way": SCHEDULE_WAYS, "on_full": ["shed"], **IN_CALL}),
    ("shed", {"way": PLAN_WAYS, "on_full": ["shed"]}),
    ("on_full_timeout", {"way": (*FLOW_WAYS, *SCHEDULE_WAYS), "on_full_timeout": [4], **IN_CALL}),
    ("force", {"way": (*FLOW_WAYS, *SCHEDULE_WAYS), "force": [True], **IN_CALL}),
    ("ordered", {"way": (*FLOW_WAYS, *WAITING_WAYS), **ORDERED}),
    ("ordered", {"way": (*SCHEDULE_WAYS, *PLAN_WAYS, "a2a"), "shards": [2], **ORDERED}),
    ("ordered", {"unique": given("unique"), "shards": [2], **ORDERED}),
    ("bytes", {"way": (*SCHEDULE_WAYS, "a2a", *PLAN_WAYS, "with_signal"), "values": ["blob"]}),
    ("declared", {"way": ["http"], "before_worker": [True]}),
    ("no agent", {"way": ["a2a"], "before_worker": [True]}),
    ("on_duplicate", {"way": ["a2a"], "unique": ["replace", "debounce", "keep-last"]}),
]
IMPOSSIBLE: list[Pattern] = [
    {"way": WAYS_WITHOUT_OPTIONS, **IN_CALL},
    {"way": WAYS_WITHOUT_OPTIONS, "at": given("at")},
    {"way": WAYS_WITHOUT_OPTIONS, "id": given("id")},
    {"way": WAYS_WITHOUT_OPTIONS, "assignee": given("assignee")},
]
"""What these ways cannot express. For the servers, tests/interfaces/policy has the options."""
FORBIDDEN = [*(pattern for _, pattern in REFUSED), *IMPOSSIBLE]

RATE_PERIOD_S = 0.5
LIMITS: dict[str, dict[str, Any]] = {
    "concurrency": {"concurrency": 1},
    "key": {"concurrency": 1},
    "{tenant}": {"concurrency": 1},
    "ordered": {"ordered": True},
    "rate": {"rate": (1, RATE_PERIOD_S), "window": "sliding"},
    "quota": {"quota": "1000/day"},
    "of its tenant": {"concurrency": 1},
}
QUEUES = ("default", "mail", "full", "full-mail")
ACCOUNT = 7
STEP_COST = 5
PADDING = {"small": 0, "large": 3000, "blob": INLINE_MAX + 1}


class PlannedError(Exception):
    """What a handler raises when its row says that it fails."""


@dataclass(frozen=True)
class Case:
    """One row. Its task, its agent, its limit and its tenant all have its name."""

    name: str
    row: Row

    def __getitem__(self, factor: str) -> Any:
        return self.row.get(factor, FACTORS[factor][0])

    def __str__(self) -> str:
        unusual = {factor: self[factor] for factor in TASKS if self[factor] in given(factor)}
        return f"{self.name} {unusual}"

    @property
    def is_enqueued_first(self) -> bool:
        """On several shards, a late unique key makes a dead letter, which has a test of its own."""
        by_name = self["way"] not in (*WAYS_WITH_FUNCTION, *SPAWNING_WAYS)
        has_late_key = by_name and self["unique"] and self["options_in"] != "call"
        return bool(self["before_worker"]) and not (has_late_key and self["shards"] > 1)

    @property
    def is_isolated(self) -> bool:
        return "isolated" in self["handler"]

    @property
    def calls_redis(self) -> bool:
        ends_with_steps = self["ending"] in (*HELD, *CANCELLED_IN_WAIT)
        return self["work"] != "nothing" or self["way"] == "with_signal" or ends_with_steps

    @property
    def padding(self) -> str:
        return "x" * PADDING[self["values"]]

    @property
    def crashes_worker(self) -> bool:
        return self["ending"] in CRASHES and not self.is_isolated

    @property
    def limit(self) -> str:
        """The limit that the task counts against, with its key."""
        names = {
            "key": f"{self.name}:{ACCOUNT}",
            "{tenant}": f"{self.name}:{self.name}",
            "of its tenant": f"tenant:{self.name}",
        }
        return names.get(self["limits"], self.name)

    def handler_options(self) -> dict[str, Any]:
        """Returns the options that only `@agent.task` takes."""
        options = {
            "retry_on": self["retry_on"] and PlannedError,
            "no_retry_on": self["no_retry_on"] and PlannedError,
            "check_hints": self["check_hints"],
            "validate_by": self["validate_by"],
            "isolation": "process" if self.is_isolated else None,
            "batch": Batch(size=2, delay=0.05) if self["handler"] in BATCHES else None,
        }
        return {option: value for option, value in options.items() if value is not None}

    def task_options(self) -> dict[str, Any]:
        """Returns the options that a decorator, an agent or a call may have."""
        as_they_are = (
            *("queue", "priority", "delay", "max_attempts", "timeout", "expires", "total_timeout"),
            *("estimate", "result_ttl", "role", "on_full", "on_full_timeout", "force", "cost"),
            "budget",
        )
        options = {option: self[option] for option in as_they_are}
        options["backoff"] = self["backoff"] and Backoff.fixed(self["backoff"])
        options["capabilities"] = self["capabilities"] and (self["capabilities"],)
        options["headers"] = self["headers"] and {self["headers"]: "post"}
        if self["on_full"] == "force":
            options["queue"] = "full-mail" if self["queue"] else "full"
        options |= self._limit_options() | self._unique_options() | self._ending_options()
        return {option: value for option, value in options.items() if value is not None}

    def _limit_options(self) -> dict[str, Any]:
        if self["limits"] == "of its tenant":
            return {"tenant": self.name}
        if self["limits"] == "{tenant}":
            limit = self.limit if self["options_in"] == "call" else f"{self.name}:{{tenant}}"
            return {"tenant": self.name, "limits": (limit,)}
        has_template = self["limits"] == "key" and self["options_in"] != "call"
        limit = f"{self.name}:{{account}}" if has_template else self.limit
        return {"tenant": self["tenant"] and self.name, "limits": self["limits"] and (limit,)}

    def _unique_options(self) -> dict[str, Any]:
        key = str(ACCOUNT) if self["options_in"] == "call" else "{account}"
        if not self["unique"]:
            return {"unique": key} if self["way"] == "with_signal" else {}
        needed: dict[str, dict[str, Any]]
        needed = {"throttle": {"unique_for": 900}, "debounce": {"delay": 0.2}}
        return {"unique": key, "on_duplicate": self["unique"], **needed.get(self["unique"], {})}

    def _ending_options(self) -> dict[str, Any]:
        """Returns what brings the ending about, and soon."""
        few_attempts = {"max_attempts": self["max_attempts"] or 2}
        time_s = 2 if self.is_isolated else 0.5
        by_ending: dict[str, dict[str, Any]] = {
            "always fails": few_attempts,
            "always crashes": few_attempts,
            "times out": {"timeout": time_s, **few_attempts},
            "hangs": {"timeout": time_s, "max_attempts": self["max_attempts"] or 1},
            "passes its total timeout": {"total_timeout": time_s + 1},
            "expires": {"expires": 0.2},
        }
        return by_ending.get(self["ending"], {})
