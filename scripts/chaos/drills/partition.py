"""Cut a fleet in two, watch both sides, reconnect them, and check coordq's guarantees.

There are two network namespaces with a link between them. Side A has the primary Redis, one of
three Sentinels, one supervisor, two of five workers, and a producer. Side B has two replicas, two
Sentinels, two supervisors, three workers, and a producer.

  whole   everybody works
  split   the link is cut. A has no replica to confirm its calls. It sees that most of the fleet is
          gone, and becomes read-only. B promotes a replica, elects a leader with a higher epoch,
          and continues
  heal    the link is back. A's Redis follows B's, A's workers join as new incarnations, their late
          results are refused, and one event says what each side did
  result  nothing that either side acknowledged is lost, and nothing is committed twice

With --min-replicas A's Redis refuses to write alone (min-replicas-to-write 1 and
min-replicas-max-lag 2).

With --consensus A has one of three voters and every leader: that of the supervisors, that of an
application, and etcd's. A client on each side writes and reads a register and a log, campaigns, and
changes topology, fleet size and an override. A must refuse all but stale reads, B must go on, and
after the heal both must have B's state and leaders. The register must be linearizable, the log the
same for both, and terms must not overlap.

With --gossip each side must come to see only itself, and after the heal all members and the
metadata that it missed.

Needs Linux, iproute2, and root or unprivileged user namespaces; otherwise the exit code is 77.
Everything happens in namespaces that disappear with the program. The exit code is 0 when the
guarantees were kept, otherwise 1.
"""

from __future__ import annotations

import argparse
import random
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from shutil import copytree

import coordq
from benchmarks.coordination.etcd_cluster import find_etcd
from benchmarks.processes import BenchmarkProcess, ProcessGroup, end_on_signals, wait_until
from benchmarks.sentinel import BenchmarkSentinelSetup, SentinelNode, ServerPlacement
from chaos.drills import partition_client, partition_history, partition_tasks
from chaos.drills.partition_history import Observation, PartitionHistory
from chaos.drills.partition_voters import start_voters
from chaos.drills.split_network import SKIPPED, SplitNetwork, enter
from coordq.base import clock
from coordq.coordination.gossip.keyring import new_key
from coordq.engine.durability import skip_replica_wait
from coordq.errors import CoordqError
from coordq.work.tasks.events.model import Event
from coordq.work.tasks.model import TaskState
from coordq.work.tasks.queues.calls import Queue

WITHIN_S = 60.0
POLL_S = 0.1
WORKERS_A = 2
WORKERS_B = 3
WORKERS = WORKERS_A + WORKERS_B
IMPORTANT = (
    *(
        "leader-elected",
        "leader-resigned",
        "worker-joined",
        "worker-left",
        "worker-suspect",
        "worker-dead",
        "worker-cut-off",
        "worker-rejoined",
        "partition-detected",
    ),
    *(
        "redis-outage",
        "leader-isolated",
        "partition-healed",
        "read-only",
        "writable",
        "worker-flapping",
        "worker-forgotten",
    ),
)


class Output:
    """Prints what happens, with the seconds since the split."""

    def __init__(self) -> None:
        self.zero_ms = clock.now_ms()

    def title(self, text: str) -> None:
        """Prints the title of a phase."""
        print(f"\n== {text}", flush=True)

    def say(self, side: str, text: str, ms: int | None = None) -> None:
        """Prints a line about one side."""
        elapsed_s = ((clock.now_ms() if ms is None else ms) - self.zero_ms) / 1000
        print(f"{elapsed_s:7.1f} s  {side}  {text}", flush=True)


class EventReader:
    """Reads the events of one Redis, and keeps them all."""

    def __init__(self, output: Output, side: str, node: SentinelNode) -> None:
        self.client = coordq.connect(f"redis://{node.place.seen_at}:{node.port}/0")
        self.events: list[Event] = []
        self._output = output
        self._side = side

    def read_new(self, *, quiet_before_ms: int = 0) -> None:
        """Reads new events, and prints important ones unless they are older."""
        after = self.events[-1].at if self.events else "0"
        for event in list(self.client.events(after=after)):
            self.events.append(event)
            if event.kind in IMPORTANT and event.ms >= quiet_before_ms:
                words = f"{event.kind} {event.subject}: {event.detail}"
                self._output.say(self._side, words, event.ms)

    def first(self, kind: str, since_ms: int) -> Event | None:
        """The first event of that kind since then."""
        return next((e for e in self.events if e.kind == kind and e.ms >= since_ms), None)


class SplitFleet:
    """The fleet, and the network with its two sides."""

    def __init__(
        self, options: argparse.Namespace, processes: ProcessGroup, output: Output
    ) -> None:
        self.network = SplitNetwork()
        self.processes = processes
        self.output = output
        self.options = options
        a = self.network.a
        b = self.network.b
        lag = ("min-replicas-to-write 1", "min-replicas-max-lag 2") if options.min_replicas else ()
        self.redis = BenchmarkSentinelSetup(
            processes, master=a, replicas=(b, b), watchers=(a, b, b), conf=lag
        )
        self.folder = processes.folder / "journals"
        self.folder.mkdir()
        processes.env["COORDQ_PARTITION_FOLDER"] = str(self.folder)
        self.producers: list[BenchmarkProcess] = []
        self.readers = [EventReader(output, "A", self.redis.master)]
        self.members: dict[str, list[str]] = {}
        """By side: those that gossip."""
        if options.gossip:
            processes.env["COORDQ_GOSSIP_KEY"] = new_key()
        if options.consensus:
            url = start_voters(self.network, processes)
            output.say("A", f"has the first voter of {url}")
        self._start_fleet(a, "a", 1, WORKERS_A)
        if options.consensus:
            self.until(lambda: self.readers[0].first("leader-elected", 0), "A's supervisor leads")
        self._start_client(a, "a")
        self._start_fleet(b, "b", 2, WORKERS_B)
        if options.consensus:
            self.until(
                lambda: any(call.call == "lead" for call in self._calls()), "A's client leads"
            )
        self._start_client(b, "b")

    def _start_client(self, place: ServerPlacement, side: str) -> None:
        if uses := [name for name in ("consensus", "gossip") if getattr(self.options, name)]:
            program = [sys.executable, "-m", partition_client.__name__, self.redis.url(place), side]
            started = self.processes.start(f"c-{side}", [*program, *uses], prefix=place.prefix)
            self.producers.append(started)

    def _start_fleet(
        self, place: ServerPlacement, zone: str, supervisors: int, workers: int
    ) -> None:
        url = self.redis.url(place)
        words = ["--zone", zone]
        if self.options.gossip:
            words += ["--gossip", f"{place.host}:0"]
            amounts = (("s", supervisors), ("w", workers))
            self.members[zone] = [f"{k}-{zone}{n}" for k, amount in amounts for n in range(amount)]
        for number in range(supervisors):
            self.processes.supervisor(f"s-{zone}{number}", url, *words, prefix=place.prefix)
        arguments = (
            *words,
            "--heartbeat-interval",
            f"{self.options.beat}s",
            "--lease",
            f"{self.options.beat * 5}s",
        )
        for number in range(workers):
            name = f"w-{zone}{number}"
            self.processes.worker(
                name, url, partition_tasks.__file__, *arguments, prefix=place.prefix
            )

    def produce(self) -> None:
        """Starts a producer on each side."""
        rng = random.Random(self.options.seed)
        for place, side in ((self.network.a, "a"), (self.network.b, "b")):
            words = [self.redis.url(place), side, str(self.options.rate), str(rng.randrange(2**31))]
            program = [sys.executable, "-m", partition_tasks.__name__, *words]
            self.producers.append(self.processes.start(f"p-{side}", program, prefix=place.prefix))

    def stop_producing(self) -> None:
        """Ends the producers and the clients."""
        for producer in self.producers:
            producer.kill()

    def until[T](self, condition: Callable[[], T | None], what: str) -> T:
        """Reads events until the condition is true. Raises TimeoutError."""

        def check() -> T | None:
            time.sleep(POLL_S)
            for reader in self.readers:
                with suppress(CoordqError):
                    reader.read_new(quiet_before_ms=self.output.zero_ms)
            with suppress(CoordqError):
                return condition()
            return None

        return wait_until(check, what, within_s=WITHIN_S)

    def settle(self, seconds: float) -> None:
        """Waits, and reads events."""
        over = clock.monotonic() + seconds
        self.until(lambda: clock.monotonic() > over, "time passes")

    def _calls(self) -> list[partition_history.RecordedCall]:
        return partition_history.read_calls(self.folder)

    def history(self, times: partition_tasks.PartitionTimes) -> PartitionHistory:
        """Returns what the clients of store and gossip have done so far."""
        return PartitionHistory(self._calls(), times, self.options.consensus, self.members)

    def wait_for_clients(self, phase: str, times: partition_tasks.PartitionTimes) -> None:
        """Waits for what the clients must see in a phase; the result names what they did not."""
        with suppress(TimeoutError):
            self.until(lambda: all(o.ms for o in self.history(times).observations(phase)), phase)


# ---------------------------------------------------------------- the phases


def run_connected(fleet: SplitFleet, times: partition_tasks.PartitionTimes) -> None:
    """Waits until the whole fleet runs, and lets it work."""
    fleet.output.title("whole: one fleet, the primary at A, its replicas at B")
    client = fleet.readers[0].client
    fleet.until(
        lambda: sum(bool(w.info["agents"]) for w in client.workers.list()) == WORKERS, "workers"
    )
    fleet.until(lambda: client.fleet.status().leader is not None, "a leader")
    fleet.produce()
    fleet.until(lambda: len(list(fleet.folder.glob("producer-*"))) == 2, "both producers enqueue")
    fleet.settle(fleet.options.whole)
    fleet.wait_for_clients("whole", times)
    fleet.output.say("A", f"{_queue(client).succeeded} tasks done, the replicas follow")


def split(fleet: SplitFleet, times: partition_tasks.PartitionTimes) -> None:
    """Cuts the link, and waits until both sides have reacted."""
    fleet.output.zero_ms = times.split = clock.now_ms()
    fleet.output.title("split: the link is cut")
    fleet.network.cut()
    times.cut = clock.now_ms()
    (fleet.folder / partition_client.CUT_FILE).touch()
    fleet.until(lambda: _promoted(fleet) and _stopped(fleet, times), "B promotes, and A stops")
    fleet.until(lambda: fleet.readers[1].first("leader-elected", times.split), "B has a leader")


def _promoted(fleet: SplitFleet) -> bool:
    there = fleet.redis.promoted()
    if len(fleet.readers) == 1 and there is not None:
        fleet.output.say("B", "its Sentinels have promoted a replica")
        fleet.readers.append(EventReader(fleet.output, "B", there))
    return len(fleet.readers) > 1


def _stopped(fleet: SplitFleet, times: partition_tasks.PartitionTimes) -> bool:
    """Whether A rejects new tasks: its leader has said so, or its Redis refuses to write alone."""
    event = fleet.readers[0].first("read-only", times.split)
    if event is not None:
        times.read_only = event.ms
    elif fleet.options.min_replicas:
        records = partition_tasks.read(fleet.folder, "producer-a.jsonl")
        refused = [line["ms"] for line in records if line.get("refused") == "read-only"]
        times.read_only = next((ms for ms in refused if ms > times.split), 0)
    return times.read_only > 0


def inspect_both_sides(fleet: SplitFleet, times: partition_tasks.PartitionTimes) -> None:
    """Prints what users see on each side while they are separated."""
    fleet.output.title("apart: A rejects new tasks, B works")
    a, b = (reader.client for reader in fleet.readers)
    try:
        a.tasks.enqueue("sleep", {"seconds": 0.1})
    except CoordqError as error:
        fleet.output.say("A", f"enqueue answers {error.code}: {error}")
    fleet.output.say("A", f"queries are answered: {_counts(_queue(a))}")
    done = fleet.until(lambda: fleet.readers[1].first("succeeded", times.cut), "B works")
    fleet.output.say("B", "the first task since the split is done", done.ms)
    acknowledged = fleet.until(lambda: _first_ack(fleet, times.cut), "B takes tasks")
    fleet.output.say("B", "the first enqueue since the split is acknowledged", acknowledged)
    fleet.settle(fleet.options.apart)
    fleet.wait_for_clients("split", times)
    for side, client in (("A", a), ("B", b)):
        fleet.output.say(side, f"{_counts(_queue(client))}; {_leader_and_zones(client)}")


def _first_ack(fleet: SplitFleet, since_ms: int) -> int:
    records = partition_tasks.read(fleet.folder, "producer-b.jsonl")
    acknowledged = [line["ms"] for line in records if "refused" not in line]
    return min((ms for ms in acknowledged if ms > since_ms + partition_tasks.MARGIN_MS), default=0)


def heal(fleet: SplitFleet, times: partition_tasks.PartitionTimes) -> list[Event]:
    """Restores the link; returns the events of A, which its Redis now loses."""
    fleet.output.title("heal: the link is back")
    here = fleet.redis.master
    b = fleet.readers[1]
    fleet.readers[0].read_new()
    lost_side = fleet.readers.pop(0).events
    times.healed = clock.now_ms()
    fleet.network.heal()
    fleet.until(lambda: "role:slave" in here.info(), "A's Redis follows B's")
    fleet.output.say("A", "its Redis follows that of B, and loses what it did alone")
    fleet.until(lambda: _returned(b.client) == WORKERS_A, "A's workers are back")
    fleet.output.say(
        "B", f"A's workers are back, as new incarnations; {_leader_and_zones(b.client)}"
    )
    fleet.until(
        lambda: b.first("partition-healed", times.healed), "the leader reports that it has healed"
    )
    return lost_side


def _returned(client: coordq.Client) -> int:
    """The number of A's workers that are back as new incarnations."""
    return sum(
        worker.zone == "a" and worker.incarnation > 1 and worker.health.value == "healthy"
        for worker in client.fleet.status().workers
    )


def finish(fleet: SplitFleet, times: partition_tasks.PartitionTimes) -> list[Event]:
    """Ends the producers, and waits for all tasks; returns the events of the surviving Redis."""
    fleet.settle(fleet.options.after)
    fleet.wait_for_clients("healed", times)
    fleet.stop_producing()
    client = fleet.readers[0].client
    try:
        fleet.until(lambda: _left(_queue(client)) == 0, "everything is done")
    except TimeoutError:
        fleet.output.say("B", f"NOT everything is done: {_counts(_queue(client))}")
        _print_unfinished(fleet, client)
    fleet.output.say("B", f"everything is done: {_counts(_queue(client))}")
    return list(client.events())


def _print_unfinished(fleet: SplitFleet, client: coordq.Client) -> None:
    """Prints why tasks are left, for debugging."""
    events = list(client.events())
    for state in (TaskState.READY, TaskState.RUNNING, TaskState.SCHEDULED):
        for task in client.tasks.list(state=state, limit=5):
            fleet.output.say("B", client.tasks.why(task.id))
            for event in events:
                if event.subject == task.id:
                    words = f"    {event.kind} fence {event.fence} {event.detail}"
                    fleet.output.say("B", words, event.ms)


def print_report(output: Output, history: PartitionHistory, events: dict[str, list[Event]]) -> None:
    """Prints what each side did, and when. `events` has those of each side's Redis."""
    times = history.times
    seen = [*history.observations("split"), *history.observations("healed")]
    for side, role in (("a", "minority"), ("b", "majority")):
        output.title(f"report: {side.upper()}, the {role}, in seconds since the cut")
        seen.append(Observation(side, "-- the link is back --", times.healed))
        seen += [
            Observation(side, f"event: {event.kind} {event.subject}", event.ms)
            for event in events[side]
            if event.kind.startswith(("leader-", "partition-", "read-only"))
            and event.ms > times.split
        ]
        for ms, text in sorted(
            (observed.ms, observed.text)
            for observed in seen
            if observed.side == side and observed.ms
        ):
            output.say(side.upper(), text, ms)
    if history.has_store:
        output.title("report: calls during the split")
        for name in (*partition_history.NEED_MAJORITY, "stale get", "read settings"):
            print(
                f"{name:>16}  A: {history.outcomes('a', name):40} B: {history.outcomes('b', name)}"
            )


def print_result(result: partition_tasks.PartitionResult, fleet: SplitFleet, healed: int) -> bool:
    """Prints the result; returns whether all guarantees were kept."""
    if healed != 1:
        result.violations.append(f"{healed} events reported that it has healed, instead of one")
    fleet.output.title("result")
    for name, amount in result.facts.items():
        print(f"{amount:8,}  {name}")
    for violation in result.violations[:20]:
        print(f"     NOT  {violation}")
    kept = not result.violations
    print(
        "all guarantees were kept" if kept else f"{len(result.violations)} guarantees were broken"
    )
    return kept


def _queue(client: coordq.Client) -> Queue:
    return client.queues.get("default")


def _counts(queue: Queue) -> str:
    return f"{queue.ready} ready, {queue.running} running, {queue.succeeded} done"


def _left(queue: Queue) -> int:
    return queue.ready + queue.running + queue.scheduled


def _leader_and_zones(client: coordq.Client) -> str:
    status = client.fleet.status()
    leader = f"{status.leader.name} leads, epoch {status.leader.epoch}" if status.leader else ""
    return f"{leader or 'nobody leads'}; zones {status.zones}"


def run(options: argparse.Namespace) -> bool:
    """Runs everything; returns whether all guarantees were kept."""
    output = Output()
    times = partition_tasks.PartitionTimes()
    with ProcessGroup() as processes, ExitStack() as at_last:
        at_last.callback(processes.kill_all)  # a graceful end waits for servers that are gone
        if options.logs:
            at_last.callback(copytree, processes.folder, options.logs, dirs_exist_ok=True)
        fleet = SplitFleet(options, processes, output)
        run_connected(fleet, times)
        split(fleet, times)
        inspect_both_sides(fleet, times)
        lost_side = heal(fleet, times)
        survived = finish(fleet, times)
        result = partition_tasks.check_tasks(fleet.folder, times, survived, lost_side)
        history = fleet.history(times)
        print_report(output, history, {"a": lost_side, "b": survived})
        result.violations += dict.fromkeys(history.violations())
        if options.consensus:
            result.violations += partition_history.check_supervisors(times, survived, lost_side)
        healed = sum(event.kind == "partition-healed" for event in survived)
        return print_result(result, fleet, healed)


def main() -> int:
    """Enters the namespaces and runs; returns the exit code."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--beat", type=float, default=1.0, help="seconds; leases are five times it")
    parser.add_argument("--rate", type=float, default=10.0, help="tasks a second of each producer")
    parser.add_argument("--whole", type=float, default=6.0, help="seconds before the split")
    parser.add_argument("--apart", type=float, default=8.0, help="seconds more that it is split")
    parser.add_argument("--after", type=float, default=5.0, help="seconds after the heal")
    parser.add_argument("--min-replicas", action="store_true", help="min-replicas-to-write 1")
    parser.add_argument("--consensus", action="store_true", help="with three members of etcd")
    parser.add_argument("--gossip", action="store_true", help="workers and supervisors gossip")
    parser.add_argument("--seed", type=int, default=1, help="of the producers")
    parser.add_argument("--logs", metavar="FOLDER", help="keep logs and journals there")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.consensus and options.min_replicas:
        parser.error("with --min-replicas A stops before the voters matter: give one of the two")
    if options.consensus and find_etcd() is None:
        print("skipped: there is no etcd on PATH; run scripts/install/etcd", file=sys.stderr)
        return SKIPPED
    code = enter(sys.argv)
    if code is not None:
        return code
    end_on_signals()
    try:
        with skip_replica_wait():  # This process watches A, where no replica confirms a read.
            return 0 if run(options) else 1
    except TimeoutError as error:
        print(f"     NOT  {error}; --logs FOLDER keeps the logs")
        return 1
