"""The system under test: Redis, proxies, workers, supervisors, producers and event tailers.

Each is a process that this module started. It is ended by its pid, and dies with this program.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Self
from urllib.parse import urlencode

import coordq
from benchmarks.coordination.etcd_cluster import EtcdCluster
from chaos.planted_bugs import copy_code_with_bug
from chaos.settings import ChaosSettings
from chaos.system import process_tree
from chaos.system.clock_skew import ClockSkew
from chaos.system.password import PROVIDER, PasswordFile
from chaos.system.proxy_client import ProxyClient
from chaos.system.redis_servers import RedisSetup, SingleServer, require_password
from chaos.system.replicated_redis import ClusterSetup, SentinelSetup
from chaos.workload.containers import kill_note
from chaos.workload.listeners import (
    ABSENT,
    BURST_CAPACITY,
    BURST_TOPIC,
    MANY_DELIVERIES,
    STAND_INS,
)
from chaos.workload.producer_options import ProducerOptions
from chaos.workload.shared_state import FAULTS_ENDED, create_plan
from chaos.workload.tasks import LIMITS
from coordq.base import clock
from coordq.engine import keys
from coordq.engine._sync.durability_setting import turn_off
from coordq.errors import CoordqError
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.fleet.bus.channel import mailbox

NAMESPACE: Final = "chaos"
HEARTBEATS_PER_LEASE: Final = 5
CONCURRENCY: Final = 16
START_MAX_S: Final = 120.0
POLL_S: Final = 0.1
DRAIN_S: Final = 4.0
REDIS_TIMEOUT_S: Final = 2.0
_AGENT: Final = """
from pathlib import Path
from chaos.workload.application import make_agents

globals().update(make_agents(Path(__file__).parents[1], {version}, {visibility_s}, teams={teams}))
"""
ABSENT_TTL_S: Final = 86_400.0
"""Longer than any run: the registration of the absent agent must not expire."""
_SILENT_MS: Final = 5_000
"""A consumer that Redis has not heard from for so long is taken for dead."""


@dataclass(slots=True)
class RestartableProcess:
    """A process that faults may kill, and that is then started again."""

    name: str
    kind: str
    """worker, supervisor, producer or tailer."""
    command: Callable[[], list[str]]
    env: dict[str, str]
    log: Path
    popen: subprocess.Popen[bytes] | None = None
    is_down: bool = False
    """A fault has ended it, and will start it again."""
    is_finished: bool = False
    """It has ended for good."""
    unexpected_exits: int = 0
    """How often it ended by itself."""

    @property
    def is_running(self) -> bool:
        """Whether the process exists."""
        return self.popen is not None and self.popen.poll() is None

    @property
    def pid(self) -> int:
        """The pid of its newest process, which may have ended."""
        assert self.popen is not None, "it was not started"
        return self.popen.pid

    def start(self) -> None:
        """Starts it, for the first time or again."""
        self.popen = process_tree.spawn(self.command(), output=self.log, env=self.env)
        self.is_down = False

    def tree(self) -> list[int]:
        """The pids of the process and its children, parents first; empty when it has ended."""
        return process_tree.tree(self.pid) if self.is_running else []

    def kill(self) -> None:
        """Sends SIGKILL to the process and its children."""
        if self.popen is not None:
            process_tree.end(self.popen)

    def finish(self, grace_s: float) -> None:
        """Ends it for good; kills it after `grace_s`."""
        self.is_finished = True
        if self.popen is not None:
            process_tree.end(self.popen, grace_s=grace_s)


class SystemUnderTest:
    """A context manager; inside the block everything runs but the producers."""

    def __init__(self, settings: ChaosSettings, folder: Path) -> None:
        self.settings = settings
        self.folder = folder
        self.processes: dict[str, RestartableProcess] = {}
        self.clocks: dict[str, ClockSkew] = {}
        self.redis_available = True
        """Whether no fault of Redis is going on."""
        self.password: PasswordFile | None = None
        """The password of Redis, in runs that rotate it."""
        self._versions: dict[str, int] = {}
        self._stack = ExitStack()
        self._env = process_tree.environment()
        self.redis: RedisSetup
        self.voters: EtcdCluster
        self.proxy: ProxyClient
        self.client: coordq.Client

    def __enter__(self) -> Self:
        with self._stack:
            self._start()
            self._stack = self._stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def _start(self) -> None:
        folder = self.folder
        settings = self.settings
        self._start_redis()
        self.proxy = ProxyClient(folder)
        self._stack.callback(self.proxy.close)
        self.client = self._stack.enter_context(
            coordq.connect(
                self._with_options(self.redis.url, shards=str(settings.shards)),
                namespace=NAMESPACE,
                redis_timeout=REDIS_TIMEOUT_S,
                credential_provider=self.password,
            )
        )
        self._configure_namespace()
        if settings.consensus:
            self.voters = self._stack.enter_context(EtcdCluster(proxied=True, election_ms=500))
        self._stack.callback(self._kill_all)
        if settings.bug:
            self._env = process_tree.environment(**copy_code_with_bug(settings.bug, folder / "bug"))
        self._env |= self.password.variables if self.password else {}
        if settings.consensus:
            self._env["COORDQ_CONSENSUS"] = self.voters.url
        if settings.state:
            self._env["COORDQ_MEMORY_STORE"] = f"sqlite://{folder}"
            create_plan(self.client)
        self._add_processes(self._env)
        for process in self.processes.values():
            if process.kind != "producer":
                process.start()
        children = settings.workers * settings.children
        self._wait_until(lambda: self._serving_children() >= children, "workers")
        group = ConsumerGroup(
            mailbox(ABSENT), visibility_s=settings.visibility_s, max_deliveries=MANY_DELIVERIES
        )
        self.client.bus.add_group(group)
        self.client.agents.register(ABSENT, ttl=ABSENT_TTL_S)
        self.set_stand_in(STAND_INS[0])

    def _configure_namespace(self) -> None:
        if self.settings.durability == "off":
            turn_off(self.client.engine)  # as `coordq durability off` does
        for name, limit in LIMITS.items():
            self.client.limits.set(name, **limit)
        self.client.bus.set_channel_capacity(
            BURST_TOPIC, max_entries=BURST_CAPACITY, max_bytes=1024 * 1024
        )

    def _start_redis(self) -> None:
        folder = self.folder
        settings = self.settings
        if settings.engine == "cluster":
            roots = [keys.root(NAMESPACE, shard) for shard in range(settings.shards)]
            self.redis = ClusterSetup(folder, roots)
        else:
            setup = SentinelSetup if settings.engine == "sentinel" else SingleServer
            self.redis = setup(folder)
        self._stack.callback(self.redis.close)
        if any(fault.kind == "rotate-password" for fault in settings.schedule()):
            self.password = PasswordFile(folder / "password")
            require_password(self.redis.servers, self.password)

    # -- the processes -------------------------------------------------------------------------

    def _add_processes(self, env: dict[str, str]) -> None:
        targets = self.settings.targets
        for shard in range(self.settings.shards):
            journal = str(self.folder / f"tail-{shard}.journal")
            arguments = [self._with_login(self.redis.url), NAMESPACE, str(shard), journal]
            command = self._module("chaos.history.event_tailer", *arguments)
            self._add(f"tailer-{shard}", "tailer", command, env)
        for name in targets.names("worker"):
            skew = self.clocks[name] = ClockSkew(self.folder, name)
            self.deploy(name)
            self._add(name, "worker", self._worker(name), skew.environment(env))
        for name in targets.names("supervisor"):
            self._add(name, "supervisor", self._supervisor(name), env)
        for number, name in enumerate(targets.names("producer")):
            skew = self.clocks[name] = ClockSkew(self.folder, name)
            self._add(name, "producer", self._producer(name, number), skew.environment(env))

    def _add(
        self, name: str, kind: str, command: Callable[[], list[str]], env: dict[str, str]
    ) -> None:
        log = self.folder / f"{name}.log"
        self.processes[name] = RestartableProcess(name, kind, command, env, log)

    def deploy(self, worker: str) -> None:
        """Gives a worker the other version of the code, see `workload.application`."""
        is_first = worker == self.settings.targets.names("worker")[0]
        version = self._versions[worker] = 2 if is_first or self._versions.get(worker) == 1 else 1
        path = self._agent_file(worker)
        shutil.rmtree(path.parent, ignore_errors=True)  # with the bytecode of the former version
        path.parent.mkdir()
        options = {"visibility_s": self.settings.visibility_s, "teams": self.settings.has_teams}
        path.write_text(_AGENT.format(version=version, **options))

    def _agent_file(self, worker: str) -> Path:
        return self.folder / f"code-of-{worker}" / "recorder.py"

    def _proxied_url(self, name: str) -> str:
        """The URL of Redis for one process, through a proxy of its own."""
        ports = self.proxy.open(name, self.redis.ports, engine=self.settings.engine)
        return self._with_login(self.redis.url_at(ports))

    def _with_login(self, url: str) -> str:
        login = {"credential_provider": PROVIDER} if self.password else {}
        return self._with_options(url, **login)

    def _with_options(self, url: str, **options: str) -> str:
        if self.settings.durability == "replicas":
            options["durability"] = self.settings.durability
        return f"{url}?{urlencode(options)}" if options else url

    def _module(self, name: str, *arguments: str) -> Callable[[], list[str]]:
        return lambda: [sys.executable, "-P", "-m", name, *arguments]

    def _coordq(self, *arguments: str) -> Callable[[], list[str]]:
        common = ("--namespace", NAMESPACE, "--log-level", "warning")
        patient = ("--health-port", "0")  # so that it waits for a Redis that is away at its start
        return self._module("coordq", *arguments, *common, *patient)

    def _worker(self, name: str) -> Callable[[], list[str]]:
        lease_s = self.settings.lease_s
        return self._coordq(
            *("worker", str(self._agent_file(name)), "--name", name),
            *("--processes", str(self.settings.children), "--concurrency", str(CONCURRENCY)),
            *("--lease", f"{lease_s}s"),
            *("--heartbeat-interval", f"{lease_s / HEARTBEATS_PER_LEASE}s"),
            *("--drain-timeout", f"{DRAIN_S}s", "--url", self._proxied_url(name)),
        )

    def _supervisor(self, name: str) -> Callable[[], list[str]]:
        url = self._proxied_url(name)
        return self._coordq("supervisor", "--name", name, "--audit-every", "5s", "--url", url)

    def _producer(self, name: str, number: int) -> Callable[[], list[str]]:
        settings = self.settings
        tasks = settings.tasks // settings.producers + (
            number < settings.tasks % settings.producers
        )
        options = ProducerOptions(
            url=self._proxied_url(name),
            namespace=NAMESPACE,
            folder=str(self.folder),
            seed=settings.seed,
            number=number,
            producers=settings.producers,
            tasks=tasks,
            rate=tasks / settings.total_s,
            lease_s=settings.lease_s,
            outlasts_faults=settings.has_replicas,
            flows=settings.flows,
            messages=settings.messages,
            state_round_s=settings.state_round_s,
            teams=settings.has_teams,
            backlogs=settings.backlogs,
        )
        return self._module("chaos.workload.producer", options.to_text())

    # -- the run -------------------------------------------------------------------------------

    def _wait_until(self, condition: Callable[[], bool], what: str) -> None:
        deadline = clock.monotonic() + START_MAX_S
        while not condition():
            self.restart_exited()
            if clock.monotonic() > deadline:
                raise CoordqError(f"the {what} did not start: see the logs in {self.folder}.")
            time.sleep(POLL_S)

    def _serving_children(self) -> int:
        children = [child for view in self.client.workers.list() for child in view.info["children"]]
        return sum(child["state"] == "serving" for child in children)

    def start_producers(self) -> None:
        """Starts the producers, and returns once all enqueue. Raises CoordqError."""
        producers = self.of_kind("producer")
        for process in producers:
            process.start()
        self._wait_until(
            lambda: all(self._has_enqueued(producer) for producer in producers), "producers"
        )

    def _has_enqueued(self, producer: RestartableProcess) -> bool:
        journals = self.folder.glob(f"{producer.name}-*.journal")
        return producer.is_finished or any(path.stat().st_size for path in journals)

    def end_state_workload(self) -> None:
        """Lets the producers record the final plan and memory. Call it after the last fault."""
        (self.folder / FAULTS_ENDED).touch()

    def of_kind(self, kind: str) -> list[RestartableProcess]:
        """All processes of one kind."""
        return [process for process in self.processes.values() if process.kind == kind]

    def restart_exited(self) -> None:
        """Starts processes again that ended by themselves; producers may have finished."""
        for process in self.processes.values():
            stopped = process.popen is not None and not process.is_running
            if not stopped or process.is_down or process.is_finished:
                continue
            if process.kind == "producer" and process.popen and process.popen.returncode == 0:
                process.is_finished = True
            else:
                process.unexpected_exits += not kill_note(self.folder, process.pid).exists()
                process.start()

    @property
    def all_produced(self) -> bool:
        """Whether every producer has finished."""
        return all(process.is_finished for process in self.of_kind("producer"))

    def leader(self) -> RestartableProcess | None:
        """The supervisor that leads now; None when that is not known."""
        if not self.redis_available:
            return None
        key = f"{keys.root(NAMESPACE, 0)}leader"
        with suppress(CoordqError):
            text: Any = self.client.engine.execute(0, "GET", key)
            return self.processes.get((text or b"").decode().split(".")[0])
        return None

    def count_waiting(self) -> int:
        """Counts unfinished flows, and other tasks that wait. Raises RedisUnreachable."""
        engine = self.client.engine
        return sum(
            int(engine.execute(shard, "ZCARD", key(keys.root(NAMESPACE, shard))))
            for key in (keys.flows_open, keys.waiting)
            for shard in range(engine.shards)
        )

    def count_messages(self) -> tuple[int, int]:
        """Returns how much groups still have to handle, and how many messages have ended.

        The group of a single process vanishes with it. Such a group is not waited for when its
        process has been silent, and never counts as progress, because it comes and goes. Raises
        RedisUnreachable.
        """
        since_ms = clock.now_ms() - _SILENT_MS
        left = ended = 0
        for view in self.client.bus.groups():
            if not view.group.ephemeral:
                ended += view.counters["handled"] + view.counters["dead"]
            elif max(view.consumers.values(), default=0) <= since_ms:
                continue
            left += view.unread_streams + view.in_flight
        return left, ended

    def set_stand_in(self, name: str) -> None:
        """Lets this agent act for the absent one. Raises CoordqError."""
        self.client.agents.set_stand_in(ABSENT, name, by="chaos")

    def worker_pids(self) -> frozenset[int]:
        """The pids of all workers and their children."""
        return frozenset(pid for process in self.of_kind("worker") for pid in process.tree())

    def start_program(self, name: str) -> subprocess.Popen[bytes]:
        """Starts a short program of `scripts/chaos`, with the same code as the fleet."""
        command = self._module(f"chaos.{name}", self._with_login(self.redis.url), NAMESPACE)()
        log = self.folder / f"{name}.log"
        process = process_tree.spawn(command, output=log, env=self._env)
        self._stack.callback(process_tree.end, process)
        return process

    def unexpected_exits(self) -> dict[str, int]:
        """How often processes ended by themselves, by name."""
        return {
            process.name: process.unexpected_exits
            for process in self.processes.values()
            if process.unexpected_exits
        }

    def dropped_replies(self) -> int:
        """How many replies of Redis the proxy has dropped on purpose."""
        return sum(
            self.proxy.dropped_replies(name) for name in self.settings.targets.names("proxy")
        )

    def shut_down(self) -> None:
        """Ends the fleet gracefully; the tailers last, when they have read everything."""
        for kind in ("worker", "supervisor", "tailer"):
            for process in self.of_kind(kind):
                process.is_finished = True
                if process.popen is not None and process.is_running:
                    process.popen.terminate()
            for process in self.of_kind(kind):
                process.finish(DRAIN_S * 2)

    def _kill_all(self) -> None:
        for process in self.processes.values():
            process.finish(0.0)
