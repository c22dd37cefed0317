"""Injects faults, and undoes them."""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from chaos.fault_schedule import LONG_PAUSE, Fault
from chaos.history.history import FaultSpan
from chaos.history.journal import monotonic_ms
from chaos.replication_faults import STAGES
from chaos.system import process_tree, redis_servers
from chaos.system.replicated_redis import ReplicatedSetup
from chaos.system.system_under_test import DRAIN_S, RestartableProcess, SystemUnderTest
from chaos.workload.containers import HOG, NEIGHBOUR
from chaos.workload.listeners import STAND_INS
from chaos.workload.witnesses import send_witnesses
from coordq.base import clock
from coordq.base.ids import new_id
from coordq.errors import CoordqError, TaskNotFound

Undo = Callable[[], bool]
"""Ends a fault; returns False when that is not possible yet."""
KILL_AFTER_S: Final = DRAIN_S * 3
"""A worker that drains for longer is killed."""
NEIGHBOURS: Final = (NEIGHBOUR,) * 3
HOG_MAX_S: Final = 300.0
SETTLE_MAX_S: Final = 120.0
OUTLAST_LEASES: Final = 2
"""Runs continue for so long after a long pause, and so beyond its grace period."""
SPARE_S: Final = 15.0
"""What their timeouts allow beyond the time in which Redis answers."""


@dataclass(slots=True)
class InjectedFault:
    """A fault that was carried out."""

    fault: Fault
    target: str
    """What was hit: a name, perhaps with a pid."""
    at_ms: int
    """When, in milliseconds since 1970."""
    undo: Undo
    pid: int | None
    """See `FaultSpan`."""
    undone_ms: int = 0
    """0 while the fault goes on."""

    def end(self) -> bool:
        """Undoes it; returns False when that is not possible yet."""
        if not self.undone_ms and self.undo():
            self.undone_ms = clock.now_ms()
        return self.undone_ms > 0

    @property
    def span(self) -> FaultSpan:
        """What the checks know of it."""
        return FaultSpan(self.fault.kind, self.pid, self.at_ms, self.undone_ms)

    def to_json(self) -> dict[str, Any]:
        """As plain JSON."""
        return {
            "number": self.fault.number,
            "kind": self.fault.kind,
            "target": self.target,
            "amount": self.fault.amount,
            "at_ms": self.at_ms,
            "undone_ms": self.undone_ms,
        }


def inject(system: SystemUnderTest, fault: Fault) -> InjectedFault:
    """Carries out a fault. A target that has ended or is away is spared, and the result says so."""
    at_ms = clock.now_ms()
    pid = _pid_of_target(system, fault)
    try:
        target, undo = _INJECTORS[fault.kind](system, fault)
    except (OSError, CoordqError) as error:
        target = f"nothing: {error}"
        undo = _do_nothing
    return InjectedFault(fault, target, at_ms, undo, pid)


def _pid_of_target(system: SystemUnderTest, fault: Fault) -> int | None:
    if fault.target == "redis":
        return None
    process = system.processes.get(fault.target)
    if process is None or process.kind != "worker":
        return 0
    if not fault.kind.endswith("-child"):
        return process.pid
    children = process.tree()[1:]
    return children[fault.number % len(children)] if children else 0


def _do_nothing() -> bool:
    return True


# -- processes ---------------------------------------------------------------------------------


def _process(system: SystemUnderTest, fault: Fault) -> RestartableProcess:
    """The process that a fault hits; faults of supervisors hit the leader."""
    planned = system.processes[fault.target]
    if planned.kind == "supervisor" and fault.kind.endswith("-supervisor"):
        return system.leader() or planned
    return planned


def _kill(system: SystemUnderTest, fault: Fault) -> tuple[str, Undo]:
    process = _process(system, fault)
    if not process.is_running:
        return f"{process.name}, which had ended", _do_nothing
    process.is_down = True
    pid = process.pid
    process.kill()

    def start() -> bool:
        process.start()
        return True

    return f"{process.name}.{pid}", start


def _kill_child(system: SystemUnderTest, fault: Fault) -> tuple[str, Undo]:
    process = _process(system, fault)
    pid = _pid_of_target(system, fault)
    if not pid:
        return f"{process.name}, which had no child", _do_nothing
    process_tree.signal_all([pid], signal.SIGKILL)
    return f"{process.name}.{process.pid} child {pid}", _do_nothing


def _kill_container(system: SystemUnderTest, _: Fault) -> tuple[str, Undo]:
    """Enqueues a hog among healthy tasks, as soon as Redis lets it. Ends when the hog has ended."""
    items = [(name, None, {"id": new_id()}) for name in (*NEIGHBOURS, HOG, *NEIGHBOURS)]
    hog_id = items[len(NEIGHBOURS)][2]["id"]
    since = clock.monotonic()

    def has_ended() -> bool:
        try:
            if system.redis_available:
                system.client.tasks.enqueue_many(items, on_full="force")
                if system.client.tasks.get(hog_id).state.ended:
                    return True
        except TaskNotFound:  # its dead letter was purged
            return True
        except CoordqError:
            return False
        return clock.monotonic() - since > HOG_MAX_S  # then the checks find it stuck

    return f"task {hog_id}", has_ended


def _stop(system: SystemUnderTest, fault: Fault) -> tuple[str, Undo]:
    process = _process(system, fault)
    pids = process.tree()
    if fault.kind == "stop-child":
        child = _pid_of_target(system, fault)
        pids = [child] if child else []
    process_tree.signal_all(pids, signal.SIGSTOP)

    def resume() -> bool:
        process_tree.signal_all(pids[::-1], signal.SIGCONT)
        return True

    return f"{process.name} {pids}", resume


def _drain(system: SystemUnderTest, fault: Fault) -> tuple[str, Undo]:
    process = _process(system, fault)
    if not process.is_running or process.popen is None:
        return f"{process.name}, which had ended", _do_nothing
    process.is_down = True
    since = clock.monotonic()
    process.popen.terminate()

    def start() -> bool:
        if process.is_running and clock.monotonic() - since < KILL_AFTER_S:
            return False
        process.kill()
        if fault.kind == "deploy":
            system.deploy(process.name)
        process.start()
        return True

    return process.name, start


def _step_clock(system: SystemUnderTest, fault: Fault) -> tuple[str, Undo]:
    skew = system.clocks[fault.target]
    skew.set_offset(fault.amount)

    def step_back() -> bool:
        skew.set_offset(0.0)
        return True

    return fault.target, step_back


def _swap_stand_in(system: SystemUnderTest, _: Fault) -> tuple[str, Undo]:
    usual, other = STAND_INS
    system.set_stand_in(other)

    def swap_back() -> bool:
        with suppress(CoordqError):
            if system.redis_available:
                system.set_stand_in(usual)
                return True
        return False

    return other, swap_back


def _purge_dead_letters(system: SystemUnderTest, _: Fault) -> tuple[str, Undo]:
    amount = system.client.dead_letters.purge(everything=True, on_kept=lambda *_: None)
    return f"{amount} dead letters", _do_nothing


def _stale_leader(system: SystemUnderTest, _: Fault) -> tuple[str, Undo]:
    """Sends a write of a former leader, as if it had been delayed; Redis must refuse it."""
    process = system.start_program("stale_leader")
    return "Redis", lambda: process.poll() is not None


# -- connections -------------------------------------------------------------------------------


def _by_proxy(
    disturb: Callable[[SystemUnderTest, str, float], None],
) -> Callable[[SystemUnderTest, Fault], tuple[str, Undo]]:
    def injector(system: SystemUnderTest, fault: Fault) -> tuple[str, Undo]:
        name = _process(system, fault).name
        disturb(system, name, fault.amount)

        def restore() -> bool:
            system.proxy.restore(name)
            return True

        return name, restore

    return injector


_cut: Final = _by_proxy(lambda system, name, _: system.proxy.cut(name))


# -- Redis -------------------------------------------------------------------------------------


def _pause_redis(system: SystemUnderTest, fault: Fault) -> tuple[str, Undo]:
    server = system.redis.master()
    server.signal(signal.SIGSTOP)

    def resume() -> bool:
        server.signal(signal.SIGCONT)
        return True

    return f"redis {server.pid}", _until_settled(system, fault, resume)


def _pause_under_runs(system: SystemUnderTest, fault: Fault) -> tuple[str, Undo]:
    """Sends runs that outlast the pause, and stops Redis when they have had time to begin.

    Every other pause freezes a primary and its replicas. The rest kill a single server, so that the
    workers come back one by one, or freeze only the primary, which wakes up after its failover.
    """
    redis = system.redis
    servers = [redis.master()]
    freezes_all = fault.number % 2 == 0
    if isinstance(redis, ReplicatedSetup) and freezes_all:
        servers += redis.others(servers[0])
    is_restart = not (freezes_all or system.settings.has_replicas)
    run_s = fault.hold_s + fault.amount + OUTLAST_LEASES * system.settings.lease_s
    until_ms = monotonic_ms() + round(run_s * 1000)
    silent_s = fault.amount if freezes_all or is_restart else 0
    with suppress(CoordqError):  # the report shows if no run has outlasted the pause
        send_witnesses(system.client, system.folder, until_ms, run_s - silent_s + SPARE_S)

    def pause() -> Iterator[None]:
        pids = [server.pid for server in servers]
        late_s = system.settings.late_s
        late_worker = next(one for one in system.processes.values() if one.kind == "worker")
        process_tree.signal_all(pids, signal.SIGKILL if is_restart else signal.SIGSTOP)
        if late_s:
            system.proxy.cut(late_worker.name)
        yield from _wait(fault.amount)
        if is_restart:
            servers[0].kill()  # waits for its end
            servers[0].start()
        else:
            process_tree.signal_all(pids, signal.SIGCONT)
        if late_s:
            yield from _wait(late_s)
            newcomer = system.start_program("newcomer")
            while newcomer.poll() is None:
                yield
            system.proxy.restore(late_worker.name)

    names = ", ".join(server.folder.name for server in servers)
    return names, _until_settled(system, fault, partial(_has_ended, pause()))


def _wait(seconds: float) -> Iterator[None]:
    until_s = clock.monotonic() + seconds
    while clock.monotonic() < until_s:
        yield


def _has_ended(stages: Iterator[None]) -> bool:
    """Runs the next stage of a fault, if there is one."""
    for _ in stages:
        return False
    return True


def _kill_redis(system: SystemUnderTest, fault: Fault) -> tuple[str, Undo]:
    server = system.redis.master()
    server.kill()

    def start() -> bool:
        if not server.is_running:
            server.start()
        return True

    return f"redis {server.pid}", _until_settled(system, fault, start)


def _disturb_replication(system: SystemUnderTest, fault: Fault) -> tuple[str, Undo]:
    redis = system.redis
    assert isinstance(redis, ReplicatedSetup)
    primary = redis.master()
    stages = STAGES[fault.kind](redis, primary, fault)
    next(stages, None)
    undo = _until_settled(system, fault, partial(_has_ended, stages))
    return f"the group of {primary.folder.name}", undo


def _until_settled(system: SystemUnderTest, fault: Fault, undo: Undo) -> Undo:
    """Lets a fault last until all servers have recovered, so that only one fails at a time."""
    system.redis_available = False
    deadline = clock.monotonic() + fault.hold_s + fault.amount + SETTLE_MAX_S

    def settle() -> bool:
        system.redis_available = undo() and system.redis.is_settled()
        if not system.redis_available and clock.monotonic() > deadline:
            raise CoordqError(f"Redis did not recover from {fault.kind}: see {system.folder}.")
        return system.redis_available

    return settle


def _redis_command(*words: str) -> Callable[[SystemUnderTest, Fault], tuple[str, Undo]]:
    """Sends a command to Redis; undoing it lifts the limit of memory."""

    def injector(system: SystemUnderTest, _: Fault) -> tuple[str, Undo]:
        server = system.redis.master()
        redis_servers.execute(server.port, *words)

        def lift_limit() -> bool:
            with suppress(OSError, CoordqError):
                redis_servers.execute(server.port, "CONFIG", "SET", "maxmemory", "0")
            return True

        return f"redis {server.pid}", lift_limit

    return injector


def _rotate_password(system: SystemUnderTest, fault: Fault) -> tuple[str, Undo]:
    assert system.password is not None
    killed = redis_servers.rotate_password(
        system.redis.servers, system.password, f"secret-{fault.number}"
    )
    return f"{killed} connections", _do_nothing


def _fail_voters(system: SystemUnderTest, fault: Fault) -> tuple[str, Undo]:
    voters = system.voters
    actions: dict[str, tuple[Callable[[int], None], Callable[[int], None]]] = {
        "kill": (voters.kill, voters.restart),
        "stop": (voters.pause, voters.resume),
        "cut": (voters.cut, voters.heal),
    }
    action, _, which = fault.kind.partition("-")
    begin, end = actions[action]
    size = len(voters.addresses)
    count = size // 2 + 1 if which == "majority" else 1
    chosen = [(fault.number + offset) % size for offset in range(count)]
    for index in chosen:
        begin(index)

    def undo() -> bool:
        for index in chosen:
            end(index)
        return True

    return f"voters {chosen}", undo


_INJECTORS: Final[dict[str, Callable[[SystemUnderTest, Fault], tuple[str, Undo]]]] = {
    "kill-child": _kill_child,
    "kill-worker": _kill,
    "kill-container": _kill_container,
    "stop-worker": _stop,
    "stop-child": _stop,
    "drain-worker": _drain,
    "deploy": _drain,
    "purge-dead-letters": _purge_dead_letters,
    "clock-jump": _step_clock,
    "swap-stand-in": _swap_stand_in,
    "cut-worker": _cut,
    "lost-reply": _by_proxy(
        lambda system, name, amount: system.proxy.drop_replies(name, int(amount))
    ),
    "slow-reply": _by_proxy(lambda system, name, amount: system.proxy.delay_replies(name, amount)),
    "reset": _by_proxy(lambda system, name, _: system.proxy.reset(name)),
    "cut-producer": _cut,
    "kill-producer": _kill,
    "cut-supervisor": _cut,
    "kill-supervisor": _kill,
    "stop-supervisor": _stop,
    "stale-leader": _stale_leader,
    "redis-pause": _pause_redis,
    LONG_PAUSE: _pause_under_runs,
    "redis-kill": _kill_redis,
    "redis-full": _redis_command("CONFIG", "SET", "maxmemory", "1"),
    "redis-script-flush": _redis_command("SCRIPT", "FLUSH"),
    **dict.fromkeys(STAGES, _disturb_replication),
    "rotate-password": _rotate_password,
    "kill-voter": _fail_voters,
    "stop-voter": _fail_voters,
    "cut-voter": _fail_voters,
    "stop-majority": _fail_voters,
}
