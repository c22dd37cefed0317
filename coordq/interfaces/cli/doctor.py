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
