"""Implements the `coordq supervisor` command."""

from __future__ import annotations

from typing import Any, Final

import click

from coordq.fleet.supervisor.settings import SupervisorSettings
from coordq.interfaces.cli.click_base import CLICommand
from coordq.interfaces.cli.consensus_option import consensus_option, export_consensus_url
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.process_options import PROCESS_SECTIONS, settings_options, take_settings

_EXAMPLES: Final = """\b
Examples:
  coordq supervisor --zone rack-7
  coordq supervisor --consensus etcd://a,b,c
  coordq supervisor --dead-retention 30d --health-port 8071
"""
_SECTIONS: Final = {
    "Retention and checks": "--dead-retention --event-retention --audit-every --stuck-after",
    "Leadership": "--leader-lease --on-minority --consensus",
    **PROCESS_SECTIONS,
}


@click.command("supervisor", cls=CLICommand, sections=_SECTIONS, epilog=_EXAMPLES)
@settings_options(SupervisorSettings)
@consensus_option
def supervisor_command(cli: GlobalOptions, **options: Any) -> None:
    """Elect a leader that runs schedules, watches workers and takes back expired claims.

    Run one or more supervisors: one leads, and another takes over when it fails. The leader also
    detects network partitions, and repairs and cleans up the data in Redis. A supervisor does not
    start or restart processes: `coordq fleet up` does. Without a supervisor, workers fire
    schedules and take back expired claims themselves.

    \f

    ### What the leader does

    Besides schedules and the detection of failures, the leader reports flows without progress, and
    computes the rates that `coordq top` shows. It appoints stand-ins for agents, adapts the
    topology, applies the memory's rules, and makes unused memories cold. Without a leader, the
    rates are missing, stand-ins and the topology stay as they are, and clients move memories when
    the warm tier is full. `coordq why` still explains a stuck flow.

    The leader deletes old dead letters and events, abandoned consumer groups and old sessions. It
    removes an empty queue without settings or dead letters after a day. After 30 days, it removes a
    tenant without a weight, and a mailbox that was created only by opening or joining a session. It
    also removes the keys of topics that are no longer used. Without a leader, each topic keeps
    about 1 kB, which adds up with names such as `orders.17.paid`.

    The audit uses at most a twentieth of the leader's time, and `--audit-every` is the pause
    between two audits. Each suspected difference is checked again in one atomic step before
    anything is changed, and each repair writes the event `repaired`.

    ### A short leader lease

    The shortest `--leader-lease` is 200 ms. In a fleet file, write `lease = "300ms"` under
    `[supervisor]`. With 300 ms, the leader renews its lease every 75 ms, so any pause of more than
    225 ms can end its term. Examples are a slow command or a fork in Redis, a lost packet, a
    container that has used up its CPU limit, and a virtual machine that is moved. The leader also
    needs answers from Redis within 120 ms, which rules out a distant server. If etcd elects the
    leader, the same goes for etcd and its disk.

    A change of leader damages no data, but it restarts the leader's services. So frequent changes
    delay schedules, cleanup and the detection of dead workers. Watch the log for "no longer leads".

    ### Failure detection

    The leader judges each worker by its own last 64 heartbeats. A worker that is usually punctual
    is suspected early, and one on a busy machine is given more time. To find dead workers sooner,
    lower their `--heartbeat-interval`.

    A crashed worker is forgotten after a minute of silence, and a partitioned one after ten
    minutes. No worker is forgotten while a replica of Redis is missing too. `coordq fleet forget
    NAME` removes a worker at once.

    After an outage of Redis, or a pause of the leader itself, every worker looks silent. The leader
    then reports `redis-outage` or `leader-isolated`, and gives the workers time to be heard. When a
    zone comes back, the event `partition-healed` says how long it was away and which workers have
    returned.

    ### Read-only mode

    With `--on-minority auto`, the leader compares the replicas that acknowledge the primary with
    their number when the fleet was last complete, that is, when it had a majority of its workers
    and no zone was cut off. On a Cluster, one primary with fewer replicas is enough.

    The leader counts replicas with INFO, or with WAIT if that is denied. A server that denies both
    is treated as having no replicas, so a partition does not make the fleet read-only by default.
    Use `--on-minority read-only` to stop whenever most workers are missing, or `--on-minority
    continue` to never stop.

    ### The backlog for autoscalers

    With `--health-port`, the path /backlog reports the load:

    \b
    {"load": 45, "running": 3, "startable": 40, "messages": 2, "ready": 42, "scheduled": 7,
     "backlog": 49, "oldest_ready_s": 1.25, "queues": {"mail": {"load": 43}}}

    Add `?queue=mail,news` to count only these queues, and the messages for the workers that serve
    them. RQ's jobs count as ready tasks, under names such as `rq:default`, if the supervisor's
    Redis user may read RQ's keys.

    The calls of `on_end` hooks wait in the queue `coordq.hooks`. Include that queue too if all
    workers of their agent can scale to zero. Here and in `coordq fleet up`, these calls count only
    while no worker of other queues is running the hooks.

    A supervisor knows handlers and listeners from the workers that have run, so a new listener
    counts once its worker has started for the first time. Tasks that are not in the catalog count
    as a single task while their queue has no worker, since a new release may have brought their
    handler.
    """  # noqa: D301 - click's markers
    from coordq.fleet.supervisor.supervisor import run_supervisor

    fields = take_settings(SupervisorSettings, options)
    settings = SupervisorSettings(
        url=cli.url, namespace=cli.namespace, consensus=export_consensus_url(cli), **fields
    )
    raise click.exceptions.Exit(run_supervisor(settings))
