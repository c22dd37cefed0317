"""The settings of a worker. Pass them to `run_until_stopped` to run the worker.

The fields of `WorkerSettings` are the one table of a worker's options. The command, `run_worker`
and fleet files are derived from it. `work/process/settings.py` explains the columns, and has the
rows that a supervisor has too.
"""

from __future__ import annotations

import dataclasses
import os
import re
import socket
from dataclasses import dataclass
from typing import Any, Final, Literal

from coordq.base.names import check_name
from coordq.base.number_validation import check_range
from coordq.errors import InvalidOption
from coordq.work.process.settings import DAY_S, ProcessSettings, Seconds, option
from coordq.work.worker.rq_settings import RQSettings

CONCURRENCY_MAX: Final = 4096
LEASE_BEATS: Final = 5
LEASE_BEATS_MIN: Final = 3
"""The shortest lease in heartbeat intervals, so that one lost heartbeat does not let it expire."""
RELEASE: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.@+:/-]{0,63}\Z")
CLAIMANTS: Final = "abc"
"""One letter for each of a child's three claiming loops, which gives each loop a distinct name.

A full name is `<worker>/<child>.<generation>:<suffix>`. See `child/claiming/task_consumer.py`.
"""

WeightedQueues = tuple[tuple[str, int | None], ...]
"""The name of each queue with its weight, or None if it was given without one."""


@dataclass(frozen=True, slots=True)
class WorkerSettings(ProcessSettings):
    """All settings of one worker."""

    targets: tuple[str, ...]
    """Files, folders or modules that the children load, each with an optional `:object`."""
    concurrency: int = option(
        "--concurrency -c",
        "Tasks that a child process runs at once.",
        default=16,
        range=(1, CONCURRENCY_MAX),
        key="concurrency",
    )
    processes: int = option(
        "--processes -p", "Number of child processes.", default=1, range=(1, 256), key="processes"
    )
    threads: int = option(
        "--threads",
        "Threads for blocking code. Default: --concurrency.",
        default=0,
        range=(0, CONCURRENCY_MAX),
        key="threads",
    )
    """Each child has this many for sync handlers, and more for `to_thread`."""
    max_cached_runs: int = option(
        "--max-cached-runs N",
        "Waiting tasks that a child process keeps in memory, so that they need no replay.",
        default=200,
        range=(0, 10_000),
        key="max_cached_runs",
    )
    queues: WeightedQueues = option(
        "--queues -q",
        "Queues in strict order (a,b), or with weights (a:3,b:1). By default, all queues that the "
        "targets use take turns.",
        default=(),
        key="queues",
    )
    """With equal weights, the queues take turns. With different weights, the order is random.

    For example, a queue with weight 3 comes first three times as often as a queue with weight 1. A
    missing weight is 1.
    """
    labels: dict[str, str] = option("--label", "Metadata shown in lists.", default={}, key="labels")
    beat_s: Seconds = option(
        "--heartbeat-interval",
        "Time between heartbeats.",
        default=2.0,
        range=(0.05, 3600),
        key="heartbeat_interval",
    )
    lease_s: Seconds = option(
        "--lease",
        "Other workers take over a worker's tasks after this time without a heartbeat. Default: "
        f"{LEASE_BEATS} heartbeat intervals.",
        default=0.0,
        range=(0.15, DAY_S),
        key="lease",
    )
    burst: bool = option("--burst -b", "Exit when no task is ready or running.", default=False)
    """Tasks that are scheduled for later or suspended are left to the next worker."""
    reload: bool = option(
        "--reload", "Restart the child processes when a file changes.", default=False
    )
    preload: bool = option(
        "--preload",
        "Import the application once, and fork new processes from it.",
        default=False,
        key="preload",
    )
    max_tasks: int = option(
        "--max-tasks-per-child N",
        "Restart a child process after N tasks.",
        default=0,
        range=(0, 2**53),
        key="limits.max_tasks_per_child",
    )
    """0 means no limit."""
    max_rss_mb: float = option(
        "--max-rss MB",
        "Restart a child process above this memory.",
        default=0.0,
        range=(0, 2**53),
        key="limits.max_rss",
    )
    """In MiB. 0 means no limit."""
    drain_timeout_s: Seconds = option(
        "--drain-timeout",
        "How long to wait for running tasks after SIGTERM.",
        default=30.0,
        range=(0, DAY_S),
        key="limits.drain_timeout",
    )
    stall_after_s: Seconds = option(
        "--stall-after",
        "Report a child process whose event loop is blocked for this time.",
        default=10.0,
        range=(0.5, DAY_S),
        key="stall.after",
    )
    stall_policy: Literal["report", "kill"] = option(
        "--stall-policy",
        "kill: also kill a child process that is blocked for twice --stall-after.",
        default="report",
        key="stall.policy",
    )
    log_tasks: bool = option(
        "--log-tasks/--no-log-tasks",
        "Log a line for each task that ends. Default: on.",
        default=True,
    )
    """Failures are always logged."""
    release: str = option(
        "--release NAME",
        "The version of your code, for the history and its charts. Default: a hash of the code.",
        default="",
        click={"envvar": "COORDQ_RELEASE"},
    )
    may_restart: bool = True
    """Whether the worker is expected to restart after it exits. Workers in tests set it to False.

    If True, tasks and messages that only this code version can handle wait a while for the restart.
    """
    program: str = "coordq"
    """The program name in commands that the worker suggests, such as `manage.py coordq`."""
    rq: RQSettings | None = None
    """If set, each child runs RQ jobs, one at a time, instead of loading `targets`."""

    def __post_init__(self) -> None:
        if self.lease_s == 0:
            object.__setattr__(self, "lease_s", self.beat_s * LEASE_BEATS)

    def check(self, *, needs_targets: bool = True) -> None:
        """Raises InvalidOption or InvalidInput (invalid-name) for invalid settings."""
        if self.rq is not None:
            self.rq.check()
            if self.preload:
                raise InvalidOption(
                    "RQ's worker forks for each job already: name the modules to import in "
                    "`RQSettings.preload` instead.",
                    option="preload",
                )
        elif needs_targets and not self.targets:
            raise InvalidOption(
                "Nothing to run: name a file, a folder or a module.", option="targets"
            )
        self.check_options("worker")
        check_range("lease_s", self.lease_s, self.beat_s * LEASE_BEATS_MIN, DAY_S)
        for queue, weight in self.queues:
            check_name("queue", queue)
            if weight is not None:
                check_range(f"the weight of {queue}", weight, 1, 1000)
        if self.release and not RELEASE.match(self.release):
            raise InvalidOption(
                f"{self.release!r:.80} cannot be the name of a release: use up to 64 letters, "
                "digits and any of _.@+:/-, beginning with a letter or digit.",
                option="release",
            )
        if ":" in self.name:
            raise InvalidOption(f"Remove ':' from worker name {self.name!r}.", option="name")

    @property
    def slots(self) -> int:
        """How many tasks all children run at once."""
        return self.concurrency * self.processes

    @property
    def pool_size(self) -> int:
        """The size of each child's pools of threads."""
        return self.threads or self.concurrency

    @property
    def lease_ms(self) -> int:
        """The lease in milliseconds."""
        return round(self.lease_s * 1000)

    @property
    def safe_silence_s(self) -> float:
        """How long heartbeats may go unanswered before the lease is about to end."""
        return self.lease_s - self.beat_s

    @property
    def beat_ms(self) -> int:
        """The time between heartbeats in milliseconds."""
        return round(self.beat_s * 1000)

    @property
    def tick_s(self) -> float:
        """How often a child writes a timestamp to show that its event loop is running."""
        return min(0.5, self.beat_s)

    def to_dict(self) -> dict[str, Any]:
        """Returns the settings as plain JSON, for a child process."""
        return dataclasses.asdict(self)

    @classmethod
    def from_dict(cls, fields: dict[str, Any]) -> WorkerSettings:
        """Rebuilds settings from `to_dict`, converting JSON lists back to tuples."""
        queues = tuple((name, weight) for name, weight in fields["queues"])
        tuples = {name: tuple(value) for name, value in fields.items() if isinstance(value, list)}
        rq = RQSettings.from_dict(fields["rq"]) if fields.get("rq") else None
        return cls(**{**fields, **tuples, "queues": queues, "rq": rq})


def format_queues(queues: WeightedQueues) -> str:
    """Returns the value of `--queues` for these queues, such as "mail:3,default"."""
    return ",".join(name if weight is None else f"{name}:{weight}" for name, weight in queues)


def claimant_names(child: str) -> list[str]:
    """Returns the names that identify a child's three consumer loops when they claim tasks."""
    return [f"{child}:{suffix}" for suffix in CLAIMANTS]


def unique_name(name: str, *, default: str) -> str:
    """Returns `name`, or else the host's name or `default`, with a suffix unique to this process.

    The suffix includes a random part, because a restarted container has the same host name and PID.
    """
    if not name:
        name = re.sub(r"[^A-Za-z0-9_.-]", "-", socket.gethostname())[:60]
    prefix = name.lstrip(".-") or default
    return f"{prefix}.{os.getpid()}-{os.urandom(2).hex()}"
