"""Implements the `coordq durability` command."""

from __future__ import annotations

import click

from coordq.interfaces.cli.click_base import CLICommand
from coordq.interfaces.cli.global_options import GlobalOptions


@click.command("durability", cls=CLICommand)
@click.argument("state", type=click.Choice(["auto", "on", "off"]), required=False)
def durability_command(cli: GlobalOptions, *, state: str | None) -> None:
    """Show or set whether calls wait for the replicas of Redis.

    With `auto`, the default, calls wait for the near replicas that keep up, and continue a few
    seconds after those have failed. With `on`, they wait for distant replicas too, and fail while
    there is no replica. With `off`, they never wait, so a failover can lose the last writes.

    The setting applies to all processes of the namespace, without a restart. `off` and `auto` work
    without replicas. Only `off` overrides ?durability=replicas in URLs.

    With --json, the command prints `durability` (auto, off, or replicas for on), the number of
    `replicas` that keep up, and how many of them are `awaited`. The numbers are those of the
    primary with the fewest.

    \f

    ### The mode auto

    Calls wait for all near replicas that keep up. A replica is near once it has confirmed within 20
    ms, and stays near while it is connected, however busy the primary is. A replica that never
    confirms within 20 ms is ignored after a few seconds, and measured again after ten minutes.
    Where all replicas were near, none is ignored for that reason in the ten minutes after a
    failover, a disconnect or a lag. If a connected replica falls behind, calls pause once, and then
    ignore it for a minute.

    When a replica dies or freezes, calls pause for five to seven seconds, because coordq cannot
    know whether it has failed or has been promoted. The pause does not count towards
    `redis_timeout`, so it makes no call fail. Each shard pauses separately. Each process logs a
    warning when it gives up on the replicas.

    If several replicas all vanish together, the primary is probably cut off, so calls wait for up
    to a minute, and can fail. With Sentinel, a primary that has lost its last replica continues
    only while a majority of the Sentinels in the URL names it as the primary.

    Without a replica, calls do not wait. Each process checks for one at most every two seconds, in
    the same packet as another request, and at once after a failover. Calls do not wait either if
    the server lacks INFO or WAIT, or if the Redis user has the role `reader`.

    ### The mode on

    Turning the mode on takes two seconds, in which the other processes learn of it. It is rejected
    if a primary has no replica, or with `durability-unsupported` if the server lacks INFO or WAIT.

    A process that starts with `?durability=replicas` in its URL turns the mode on, unless it is
    `off`. So a worker that restarts during an emergency does not undo `coordq durability off`. It
    logs a warning instead, as does `coordq doctor`. Read-only commands do not change the mode. To
    return to `auto` permanently, remove the parameter first.

    The pause after a replica's failure counts towards `redis_timeout`, so keep that above seven
    seconds. Calls also pause for five seconds after a failover to a server that has been the
    primary before, and has not restarted since. A user with the role `reader` waits until the
    replicas confirm on their own, which can take a second.

    While no replica is connected, Redis accepts no new task, flow, message or signal. Workers keep
    their tasks, start no new ones, and continue automatically. They pass their health checks
    throughout, so rely on the alerts: CoordqNoReplica fires when work has stopped, and
    CoordqOneReplica when the next failure would stop it.

    Postpone deployments until a replica is back, since a new worker does not become ready before
    then. A worker that you stop may use up its drain timeout, and the tasks whose results it could
    not store run again.

    ### What waits

    The wait covers tasks, flows, steps, streamed output, messages, sessions, schedules, limits,
    plans, memory and the topology. A task starts only when the replicas have its claim, and a step
    returns only when they have its result. The tasks of a batch share one wait, as do concurrent
    enqueues of an async client. A message that a consumer holds is not given to another consumer
    during a stall, nor for 5 to 30 seconds after it, depending on its visibility timeout.

    Heartbeats do not wait, so that a slow replica does not make a worker lose its lease. Nor do a
    task's progress and log lines, or the counts of circuit breakers. The last lines can be lost,
    unless a client has read them. RQ writes its jobs through its own connection, so a failover can
    still lose them.

    The metrics, the pages of the dashboard, and the commands `doctor`, `stats`, `top`, `fleet
    status` and `queue audit` show what the primary has, so they work without replicas. The
    dashboard's buttons do wait.

    ### Limitations

    The guarantee does not cover a call that raises an error. If a primary rejects writes while a
    replica is missing, as with `min-replicas-to-write`, reads can raise NotReplicated too.

    If a primary's only replica is cut off for more than five seconds and is then promoted, the
    writes after the pause are lost. The mode `on` prevents that. After a REPLICAOF NO ONE by hand,
    the old primary continues without that replica five seconds later. If a partition cuts off a
    primary together with one of its replicas, both sides can acknowledge writes, and those of one
    side are discarded later.

    A replica that is behind, as it is just after a full copy, counts as the one server that may
    fail, and must not be promoted. After it has caught up, wait three seconds before you promote
    it. In an idle namespace, coordq may not notice an earlier promotion, and then the old primary's
    last writes are lost.
    """  # noqa: D301 - click's markers
    from coordq.engine._sync import durability_setting
    from coordq.engine.durability import skip_replica_wait
    from coordq.interfaces.checks.durability_checks import describe_durability, durability_facts

    # Connect inside `skip_replica_wait`, which leaves the durability setting unchanged. A normal
    # connection would turn durability on if the URL contains ?durability=replicas.
    with skip_replica_wait():
        engine = cli.client.engine
    if state == "on":
        durability_setting.turn_on(engine)
    elif state == "off":
        durability_setting.turn_off(engine)
    elif state == "auto":
        durability_setting.use_default(engine)
    status = durability_setting.read_status(engine)
    _grade, text = describe_durability(status)
    cli.print(durability_facts(status), f"durability is {text}")
