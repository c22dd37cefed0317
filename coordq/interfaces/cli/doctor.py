"""Implements the `coordq doctor` command."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import click

from coordq.base.clock import monotonic
from coordq.base.durations import format_duration
from coordq.errors import CoordqError, RedisUnreachable
from coordq.interfaces.checks.finding import CheckFinding, finding
from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.consensus_option import consensus_option, consensus_url
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.views.findings import print_findings
from coordq.interfaces.cli.views.table import print_json, print_text
from coordq.interfaces.text_format import one_line

if TYPE_CHECKING:
    from coordq._sync.client import Client

_RUNS_TWICE: Final = "a task may run twice if Redis loses writes or a worker pauses for too long"
LEASE_MODE: Final = f"lease mode: {_RUNS_TWICE}"
CONSENSUS_MODE: Final = f"with a consensus store: elections survive a failover, but {_RUNS_TWICE}"


@click.command("doctor", cls=CLICommand)
@option("--strict", "Treat warnings as problems.", is_flag=True)
@option(
    "--load-scripts",
    "Load all Lua scripts into Redis, for users created with --no-eval.",
    is_flag=True,
)
@consensus_option
def doctor_command(cli: GlobalOptions, *, strict: bool, load_scripts: bool) -> None:
    """Check the settings and the state of Redis and the fleet.

    The consensus store is checked too, if one is configured. The exit code is 1 if there are
    problems.

    \f

    ### Findings

    A `bad` finding is a problem. Examples are a full Redis or topic, a read-only fleet, a
    partition, ready tasks with no live worker, a stalled worker, a deadlock and a stuck flow. A
    `warn` finding fails only with `--strict`. Examples are over 80 % of Redis's memory or
    connections in use, a Redis without an append-only file or without `maxmemory` (except the
    embedded one), recent crashes, messages without a consumer, dead letters, slow or full queues,
    and overdue schedules. An `info` finding, such as proposals to approve, tasks that wait for a
    limit or offline agents, does not affect the exit code.

    With `--json`, each finding has a `check`, a `grade` and a `message`, as in `coordq fleet
    check`. Only `doctor` also checks the machine on which you run it: its login, clock and latency,
    and its access to etcd, gossip and the cold store.

    A partition that a supervisor has detected is reported with its zone and the missing workers. It
    is a problem while the zone has no healthy worker, and a warning otherwise. The crash of a
    worker or of a child process is a warning for 15 minutes, even if the process was restarted.

    Ready tasks are a problem when no worker is alive, unless a group of `coordq fleet up` with `min
    = 0` serves their queue. The checks do not know about other autoscalers, such as KEDA, and
    report the problem until the first worker has started.

    In a Cluster, each server is checked. If a service disables INFO, memory and connections are
    shown as not reported. A full Redis is still noticed, unless your Redis user may only read.

    ### Snapshots without an append-only file

    If a server has neither an append-only file nor a replica, a worker or supervisor asks it for a
    snapshot after each change, and logs that once. The pause between two snapshots is at least 30
    times as long as one takes. So a crash loses about three seconds at first, and about half a
    minute once a snapshot takes a second. While no worker or supervisor runs, only Redis's own
    `save` rules apply, which may save a change only after an hour. So keep a supervisor running if
    your workers scale to zero.

    With `save ""`, coordq asks for no snapshots, and a restart of Redis loses all tasks. A user
    from `coordq acl`, or another that is limited to its namespace, cannot ask for snapshots, and
    logs a warning. If BGSAVE or CONFIG is denied otherwise, coordq rejects a new namespace with
    UnsafeServer (`no-persistence`), and logs a warning in an existing one. Without INFO, it cannot
    tell, and accepts the server.

    After a failed snapshot, Redis normally rejects the writes of all its clients. So coordq turns
    `stop-writes-on-bgsave-error` off before each request, and on again when a snapshot has
    succeeded. While snapshots fail, as on a full disk, Redis keeps accepting writes, coordq logs an
    error, and `doctor` fails.

    ### Disabled commands and proxies

    The server must allow Lua scripts, streams and blocking commands. coordq never uses KEYS, and
    works without CLIENT and SCRIPT. It uses CONFIG and BGSAVE only for snapshots. Without INFO it
    cannot check the eviction policy, so you have to check that yourself. To wait for replicas,
    calls need WAIT, and INFO inside scripts. A server that requires scripts to declare every key,
    as Dragonfly does by default, cannot run coordq.

    Redis Cloud and Redis Software answer INFO, but not inside scripts. coordq then gives its
    scripts a copy, which costs each busy process two requests every two seconds. If a service does
    not report its `maxmemory`, coordq makes room only when a write is rejected, and the other
    limits on shares of `maxmemory` do not apply. If a service is a Cluster and your URL does not
    say so, the error shows the URL to use instead.

    A proxy that forwards TCP connections, such as HAProxy, must send every connection to the
    primary, and none to a replica. Otherwise workers may report that Redis was restarted or
    replaced, and `doctor` names the cause. A proxy that supports only some commands, such as
    twemproxy, does not work, and the error may only say that Redis cannot be reached.

    ### Connections

    Concurrent calls are pipelined over one connection. Heartbeats have a separate connection, and
    so does each loop that blocks while it waits for work. These numbers are for each shard:

    \b
    Process                      Connections
    A worker's main process      3, or 4 if there are several shards
    Each of its child processes  2, or 3 once it has kept a waiting run in memory,
                                 or 4 if it has message listeners
    A supervisor                 Up to 3
    coordq fleet up              3, and those of its workers
    An async client              1 for each event loop, and 1 each for heartbeats,
                                 for awaiting results, and for awaiting replies
    A sync client                1 for each thread that is in a call, up to about 50

    A handler that uses `ctx.client` or calls `delay` adds one client to its process, which all its
    tasks share. For `def` handlers that is a sync client, so 16 threads that call `delay` at once
    open 16 connections. `ctx.spawn` opens none.

    Reading streamed output adds 2 connections to a client, and serving metrics adds 1 to a process.
    Each subscription, and each caller that follows events or waits for room in a full queue, holds
    a connection while it waits. An async client closes these at its next call once they have been
    unused for 30 seconds, and a sync client keeps them.

    When Redis has reached its `maxclients`, a process logs the warning "refused a new connection",
    at most once a minute. Workers and clients keep using the connections that they have, and poll
    four times a second instead of blocking. The threads of a sync client take turns, and the client
    of async handlers can use a connection of its worker. Any other client without a connection,
    including the client of `def` handlers, behaves as if Redis were down.

    ### What takes memory

    `doctor` names what fills Redis. "Other" is memory that the namespace's tasks and messages do
    not account for, such as other namespaces, other applications and Redis's own buffers. It also
    includes results and dead letters, unless your Redis user is an admin.

    A task that waits for a retry takes 1 to 1.5 KB more than a new one. Further attempts with the
    same error add about 120 bytes each, or about 1 KB for an attempt of a step. Results that are
    older than ten minutes and have no `result_ttl` take up to 128 MiB on each shard. A task with a
    `result_ttl` under a minute leaves a marker of about 70 bytes for a minute, by which Redis
    recognizes a repeated enqueue. A failed run keeps its steps, and so does a cancelled run until
    its `result_ttl` is over. A task's checkpoint, steps and output are never kept for longer than
    the task.

    A process loads only the Lua scripts that it uses, which usually take about 6 MB and count
    towards `maxmemory`. `--load-scripts` loads all of them, which takes about 25 MB for each
    version of coordq. Redis keeps scripts until it restarts or you send SCRIPT FLUSH.

    ### How coordq makes room

    Above 85 % of `maxmemory`, the supervisor first deletes the results that are kept only while
    there is room. Then it deletes the arguments of succeeded tasks, the streams of ended jobs, the
    journals and output of succeeded tasks, and finally results of None. The oldest data of each
    kind goes first. Without a supervisor, this happens at 100 %. A result with a value stays for
    its `result_ttl`, or for ten minutes if it has none.

    A result of None expires early only if its task has ended while Redis was more than 75 % full,
    and later readers get TaskNotFound. It stays for at least five seconds, and for a minute if a
    client has waited for it. It also stays if the task has streamed output, or if another task, a
    flow, a plan or an `on_end` hook needs it. A child's result stays until its parent has
    succeeded, and for its whole `result_ttl` if the parent is on another shard.

    A task without its arguments has `args_deleted`. You can read its result, but you cannot rewind
    it. Arguments under 256 bytes stay. So do arguments that are needed to show a result, which
    applies to tasks with secret arguments, to `django.tasks` and to verdicts.

    A task without its journal has `journal_deleted`. Its result stays until its `result_ttl` is
    over, but you cannot rewind it. Reading its steps raises NotFound with the code
    `journal-deleted`, and reading its output raises NotFound with the code `output-lost`.

    The journal and the output stay for at least five seconds after the task has succeeded, and for
    as long as an unfinished task, flow or `on_end` hook needs the task. They also stay while one of
    the task's nine nearest ancestors on the same shard is spared for these reasons, so that a
    reader with `children=True` can finish. A child on another shard than its parent is spared only
    until the parent has succeeded. Tasks of `django.tasks`, callbacks of flows and tasks that were
    rewound after they had spawned children keep both. So do failed and cancelled tasks, since you
    can retry them. If users often stop their runs, set a short `result_ttl`.

    At 100 %, `ctx.emit` waits until there is room, so you have to raise `maxmemory` if the output
    of running tasks alone fills Redis. RQ's jobs wait too, because RQ cannot write its own records.
    A handler that waits for room frees its slot, and the `timeout` of the task and of its steps
    pauses, while a `total_timeout` does not. Above 110 %, progress and the lines of `ctx.log` are
    dropped with a warning.

    ### After a restore

    Except on the embedded server, the time since the snapshot is reported as a possible loss. A
    snapshot of a stopped fleet looks like a clean restart instead. The snapshot lists the workers
    that ran at its time, so the supervisor reports them as dead. Their tasks start again when their
    leases have expired, and `doctor` warns of expired claims until a new worker has reclaimed them.

    The large values of tasks that came after the snapshot stay in the blob store until you delete
    them. Each value's name begins with the ID of its task. The values of a dead letter that you
    have purged, or of a flow that you have deleted, are not kept for backups, unless a new task
    took the same ID before they were gone.

    If only shard 0 is emptied, a producer with the wrong number of shards may go unnoticed until it
    uses that shard.

    ### The embedded server

    A power loss can leave zeros or half a command at the end of the server's file. The server then
    starts with the writes from before the damage. When coordq cuts off zeros, it logs a warning,
    and keeps the original as `damaged-*` in the server's folder. Delete that copy when you no
    longer need it. If the file is damaged in the middle, connecting fails with
    `embedded-server-failed`. Restore a backup, or run the command in the error message, which
    discards all writes after the damage.

    When the disk is full, the server stops, and loses nothing that it has acknowledged. coordq
    starts it again, so you can still read. Calls that write raise RedisUnreachable until you free
    some space.

    ### Calls that grow with their data

    Long operations are divided into short calls, so that they do not block Redis. These calls are
    not divided:

    \b
    Call                                         Grows with
    Publishing a message, reading its delivery   The consumer groups of its topic
      or a lag, or counting it for autoscaling
    Receiving messages                           The consumer's groups that subscribe to events
    Moving a ready task, when a later call of    The tasks behind it
      its unique key has another queue,
      priority, limit or delay
    Changing a session                           Its participants, up to 100
    enqueue_many with on_full="reject"           The tasks with differing options, up to 500
    Adding tasks to a running flow               The added tasks, and their parents' children
    Enqueueing or auditing a dependent task      Its parents
    A condition added later than its parent      The parent's result
    Reading a task's log or checkpoints          Their size
    Taking a kept signal                         The tasks that take it in one call
    The leader's reading of heartbeats           The workers

    ### When the clock of Redis steps

    The clock of Redis steps, or jumps, when NTP corrects it or a replica with a different time
    takes over. Workers and supervisors notice a step of more than three seconds, and one of them
    logs it for each shard. Leases move with the clock, so running tasks and messages stay with
    their holders, and are still recovered if those die.

    After a step forward, retries, rate limits and their pauses are due sooner, schedules follow
    their option `missed`, and the leader is elected again. Delays, sleeps, queue and total timeouts
    and retention end sooner, so results and the keys of `unique_for` can expire early.

    After a step back, delays, sleeps, queue and total timeouts and retention end later, and the
    leader stays. Retries and rate limits continue, but a wait that is longer than the step is
    extended by the step. Schedules with `every` keep their pace, and cron schedules with fixed
    times do not repeat a time that has fired. Those with `*` as minute or hour keep their pace, or
    wait out a step of under five minutes. They run through a repeated hour as at the end of
    daylight saving time, so two runs can show the same time.

    A new task's place in its queue follows the clock of its producer. If that clock is ten minutes
    ahead and the workers are always busy, the task waits up to ten minutes longer, and so do later
    tasks with the same name.
    """  # noqa: D301 - click's markers
    from coordq.engine.durability import skip_replica_wait

    with skip_replica_wait():
        findings = list(examine(cli.connect, consensus_url(cli), load_scripts=load_scripts))
    grades = {found.grade for found in findings}
    problem = "bad" in grades or (strict and "warn" in grades)
    if cli.json:
        print_json({"ok": not problem, "checks": findings})
    else:
        print_findings(findings)
        otherwise = "There are warnings." if "warn" in grades else "No problems found."
        print_text("There are problems." if problem else otherwise, err=True)
    if problem:
        raise click.exceptions.Exit(1)


def examine(
    connect: Callable[[], Client], consensus: str | None = None, *, load_scripts: bool = False
) -> Iterator[CheckFinding]:
    """Connects and runs all checks. If Redis is down, only the consensus store is checked."""
    from coordq.interfaces.checks import server_checks
    from coordq.interfaces.checks.checklist import run_checks
    from coordq.interfaces.checks.inspection import Inspection

    start = monotonic()
    try:
        client = connect()
    except CoordqError as error:
        yield finding("connection", "bad", str(error), code=error.code)
        yield from _check_consensus(consensus)
        return
    with client:
        duration = format_duration((monotonic() - start) * 1000)
        message = f"{client.engine.address.shown} answers; connected in {duration}"
        yield finding("connection", "ok", message)
        if load_scripts:
            yield from server_checks.load_scripts(client)
        try:
            yield from run_checks(Inspection(client), "state", "search", "setup")
        except RedisUnreachable as error:
            yield finding("connection", "bad", str(error), code=error.code)
        yield from _check_consensus(consensus)
        yield from _check_mode(consensus, client)


def _check_mode(url: str | None, client: Client) -> Iterator[CheckFinding]:
    """Reports the guarantees of the fleet's leader election, which uses either Redis or etcd.

    `url` is the etcd address that `coordq doctor` was given. If the fleet uses etcd but `url` is
    None, this also warns that etcd was not checked.
    """
    from coordq.fleet.supervisor.election_mode import get_binding

    bound = ""
    with suppress(CoordqError):  # `check_supervisors` has already reported any error.
        bound = client.engine.run(get_binding()).url
    if bound and url is None:
        message = (
            f"not checked: supervisors are elected through {bound}. Set COORDQ_CONSENSUS; or, "
            "to continue without a store, stop them and run: coordq fleet lease-mode"
        )
        yield finding("consensus", "warn", one_line(message))
    yield finding("mode", "info", CONSENSUS_MODE if url or bound else LEASE_MODE)


def _check_consensus(url: str | None) -> Iterator[CheckFinding]:
    if url is not None:
        from coordq.interfaces.checks.consensus_checks import check_consensus

        yield from check_consensus(url)
