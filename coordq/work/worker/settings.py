"""The settings of a worker. Pass them to `run_until_stopped` to run the worker."""

from __future__ import annotations

import dataclasses
import os
import re
import socket
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from coordq.base.names import check_name
from coordq.base.number_validation import check_range
from coordq.errors import InvalidOption
from coordq.work.worker.rq_settings import RQSettings

PROCESSES_MAX: Final = 256
CONCURRENCY_MAX: Final = 4096
CACHED_RUNS_MAX: Final = 10_000
LEASE_BEATS: Final = 5
RELEASE: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.@+:/-]{0,63}\Z")
CLAIMANTS: Final = "abc"
"""One letter for each of a child's three claiming loops, which gives each loop a distinct name.

A full name is `<worker>/<child>.<generation>:<suffix>`. See `child/claiming/task_consumer.py`.
"""

WeightedQueues = tuple[tuple[str, int | None], ...]
"""The name of each queue with its weight, or None if it was given without one."""


@dataclass(frozen=True, slots=True)
class WorkerSettings:
    """All settings of one worker. Times are seconds unless the name says otherwise."""

    targets: tuple[str, ...]
    """Files, folders or modules that the children load, each with an optional `:object`."""
    url: str | None = None
    """The address of Redis; None for COORDQ_URL or the embedded server."""
    namespace: str | None = None
    consensus: str | None = None
    """The address of the consensus store; None for COORDQ_CONSENSUS."""
    processes: int = 1
    """The number of child processes."""
    concurrency: int = 16
    """The number of tasks that each child runs at once. Use 1 or 2 for CPU-bound handlers."""
    threads: int = 0
    """Each child's threads for sync handlers, and more for `to_thread`. 0 means `concurrency`."""
    max_cached_runs: int = 200
    """How many waiting runs a child keeps in memory; with 0, each wait is followed by a replay."""
    queues: WeightedQueues = ()
    """The queues to serve, with optional weights.

    - Without weights, the queues are served in strict priority order.
    - With equal weights, the queues take turns.
    - With different weights, the order is random. For example, a queue with weight 3 comes first
      three times as often as a queue with weight 1. A missing weight is 1.

    If no queues are given, `default` and the tasks' declared queues take turns.
    """
    name: str = ""
    """The worker's name, to which a unique suffix is added. If empty, the host name is used."""
    zone: str = ""
    """The worker's failure domain, such as a host, rack or site."""
    labels: dict[str, str] = field(default_factory=dict)
    beat_s: float = 2.0
    lease_s: float = 0.0
    """The lease duration in seconds, at least `3 * beat_s`. 0 selects `5 * beat_s`."""
    burst: bool = False
    """Exit when nothing is ready, due or running. Tasks that are scheduled for later or suspended
    are left to the next worker."""
    reload: bool = False
    """Replace the children when a source file of the targets changes."""
    preload: bool = False
    """Whether to import the application once, and then fork children and isolated tasks."""
    may_restart: bool = True
    """Whether the worker is expected to restart after it exits. Workers in tests set it to False.

    If True, tasks and messages that only this code version can handle wait a while for the restart.
    """
    max_tasks: int = 0
    """Replace a child after it has started this many tasks. 0 means no limit."""
    max_rss_mb: float = 0.0
    """Replace a child that uses more than this many MiB of memory. 0 means no limit."""
    drain_timeout_s: float = 30.0
    """How long running tasks may continue after the first TERM."""
    gossip: str = ""
    """The HOST:PORT to gossip on.

    The port may be 0 or a range FIRST-LAST. Empty disables gossip.
    """
    gossip_advertise: str = ""
    """The HOST or HOST:PORT that other gossip members should use, if it differs from `gossip`."""
    gossip_seeds: str = ""
    """Gossip members to join besides those listed in Redis, such as `a:7946,b:7946`.

    If empty, COORDQ_GOSSIP is used.
    """
    health_port: int | None = None
    """Serve /healthz, /readyz and /metrics on this port; 0 for any free one, None for no server."""
    health_host: str = "127.0.0.1"
    stall_after_s: float = 10.0
    """How long a child's event loop may be blocked before the child is reported as stalled."""
    stall_policy: Literal["report", "kill"] = "report"
    """With "kill", a child is killed once its loop has been blocked for twice `stall_after_s`."""
    log_format: Literal["text", "json"] = "text"
    log_level: str = "info"
    log_tasks: bool = True
    """Whether to log each task that succeeds or is cancelled. Failures are always logged."""
    release: str = ""
    """The name of the application's release. If empty, a hash of its code is used."""
    program: str = "coordq"
    """The program name in commands that the worker suggests, such as `manage.py coordq`."""
    spawner_fds: tuple[int, ...] = ()
    """The pipes to the spawner that started this worker, if any. See `spawner_link.py`."""
    rq: RQSettings | None = None
    """If set, each child runs RQ jobs, one at a time, instead of loading `targets`."""

    def __post_init__(self) -> None:
        if self.lease_s == 0:
            object.__setattr__(self, "lease_s", self.beat_s * LEASE_BEATS)

    def check(self, *, needs_targets: bool = True) -> None:
        """Raises InvalidOption or InvalidInput (invalid-name) for invalid settings."""
        self._check_what_it_runs(needs_targets=needs_targets)
        check_range("processes", self.processes, 1, PROCESSES_MAX)
        check_range("concurrency", self.concurrency, 1, CONCURRENCY_MAX)
        check_range("threads", self.threads, 0, CONCURRENCY_MAX)
        check_range("max_cached_runs", self.max_cached_runs, 0, CACHED_RUNS_MAX)
        check_range("beat_s", self.beat_s, 0.05, 3600)
        check_range("lease_s", self.lease_s, self.beat_s * 3, 86_400)
        check_range("drain_timeout_s", self.drain_timeout_s, 0, 86_400)
        check_range("stall_after_s", self.stall_after_s, 0.5, 86_400)
        check_range("max_tasks", self.max_tasks, 0, 2**53)
        check_range("max_rss_mb", self.max_rss_mb, 0, 2**53)
        for queue, weight in self.queues:
            check_name("queue", queue)
            if weight is not None:
                check_range(f"the weight of {queue}", weight, 1, 1000)
        if self.zone:
            check_name("zone", self.zone)
        _check_release(self.release)
        if self.name:
            check_name("worker", self.name)
            if ":" in self.name:
                raise InvalidOption(f"Remove ':' from worker name {self.name!r}.", option="name")

    def _check_what_it_runs(self, *, needs_targets: bool) -> None:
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


def _check_release(name: str) -> None:
    if name and not RELEASE.match(name):
        raise InvalidOption(
            f"{name!r:.80} cannot be the name of a release: use up to 64 letters, digits and any "
            "of _.@+:/-, beginning with a letter or digit.",
            option="release",
        )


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
