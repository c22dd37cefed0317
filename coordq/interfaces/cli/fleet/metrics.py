"""Implements the `coordq metrics` command."""

from __future__ import annotations

import asyncio
import signal
from typing import Final

import click

from coordq.base import features
from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.http_options import path_prefix_option
from coordq.interfaces.cli.views.table import print_text

_EXAMPLES: Final = """\b
Examples:
  coordq metrics --host 0.0.0.0
  coordq metrics --once | grep coordq_tasks
"""


@click.command("metrics", cls=CLICommand, epilog=_EXAMPLES)
@option("--host", "Address to listen on.", default="127.0.0.1")
@option("--port", "Port, or 0 for any free port.", type=click.IntRange(0, 65535), default=8072)
@path_prefix_option
@option("--once", "Print the metrics and exit.", is_flag=True)
def metrics_command(
    cli: GlobalOptions, *, host: str, port: int, path_prefix: str, once: bool
) -> None:
    """Serve the metrics of the fleet for Prometheus.

    Use this command if no supervisor is running. Otherwise the leading supervisor serves the same
    metrics at /metrics on its --health-port. Requires `pip install 'coordq[metrics]'`.

    \f

    ### Queries

    The fleet's metrics move to another supervisor when the leader changes, so take their `max`
    before you add them up. The metrics of workers can simply be added.

    \b
    # Queue length
    sum(max by (queue) (coordq_tasks{state="ready"}))
    # Age of the oldest waiting task, in seconds
    max by (queue) (coordq_oldest_ready_task_age_seconds)
    # Ready and running tasks
    sum(max by (queue, state) (coordq_tasks{state=~"ready|running"}))
    # 95th percentile of the run time
    histogram_quantile(0.95, sum by (task, le) (rate(coordq_task_run_duration_seconds_bucket[5m])))
    # Tasks that became dead letters in the last ten minutes
    sum by (task) (increase(coordq_task_runs_total{outcome="failed"}[10m])) > 0
    # The five tasks that have spent the most in the last day
    topk(5, sum by (task) (increase(coordq_task_spent_units_total[1d])))

    Ready tasks include those that a limit holds back, so autoscale by the supervisor's /backlog
    instead. Prometheus does not see what a worker has counted after its last scrape. For exact
    totals, use the fleet's counters such as `coordq_tasks_ended_total`, which are kept in Redis.

    The label `outcome` of a run is `succeeded`, `retry` if it failed and will be tried again, or
    `failed` if it became a dead letter. Other outcomes are not errors. For example, `suspend` means
    that the task waits for a child, an approval or a signal.

    No metric has an ID as a label, and a label has at most 200 values. Further queues, topics or
    task names are combined under `(other)`. The label `instance` of a worker that was found through
    /targets is its name, and a worker that two supervisors publish is scraped only once.

    A scrape also answers while Redis is down, with `coordq_redis_up` at 0 and the metrics of the
    process itself.

    ### Alerts

    These are the rules about tasks and Redis in scripts/deploy/prometheus/alerts.yml. Most wait for
    a few minutes before they fire. The other rules watch etcd, routing, circuit breakers, plans and
    judges.

    \b
    CoordqReadyTasksOld       A task has been ready for more than five minutes.
    CoordqNoWorkers           Tasks are ready, and no worker is running.
    CoordqDeadLettersGrowing  Tasks or messages have kept becoming dead letters for 15 minutes.
    CoordqDeadLettersBurst    More than 100 tasks of a queue have failed in ten minutes.
    CoordqTasksHeld           Tasks have been held after a deploy for five minutes.
    CoordqChannelFull         A topic or mailbox stays full.
    CoordqSchedulesLate       A schedule is more than a minute overdue.
    CoordqSchedulesSkipped    A schedule that runs at least every ten minutes keeps being skipped.
    CoordqFleetDown           No process answers Prometheus, although one did in the last day.
    CoordqNoLeader            No supervisor leads.
    CoordqReadOnly            The fleet is read-only.
    CoordqRedisNearlyFull     Redis uses more than 90 % of its maxmemory.
    CoordqRedisUnreachable    A process cannot reach Redis.
    CoordqNoReplica           Durability is on, and a primary has no replica.
    CoordqOneReplica          Durability is on, and a primary has only one replica.
    CoordqUnreplicated        Calls waited for a replica within the last day, and no longer do.
    CoordqDataLoss            Redis has lost writes.
    CoordqPossibleDataLoss    Redis may have lost writes.
    """  # noqa: D301 - click's markers
    from coordq.work.process.logs import set_last_resort
    from coordq.work.process.main_process import run_main

    with features.loading:
        from coordq.interfaces.metrics.collector import render
    render([])  # Fail early if the `metrics` extra is not installed.
    set_last_resort()
    run_main(_serve(cli, host, None if once else port, path_prefix))


async def _serve(cli: GlobalOptions, host: str, port: int | None, path_prefix: str) -> None:
    """Serves the metrics until a signal comes, or prints them once if `port` is None."""
    from coordq.engine.async_engine import open_async_engine
    from coordq.interfaces.metrics.exporter import MetricsExporter
    from coordq.work.process.health_server import HealthServer

    server = HealthServer(path_prefix)
    if port is not None:
        port = await server.open(host, port)
    opening = server.connect(
        lambda: open_async_engine(cli.url, namespace=cli.namespace, redis_timeout_s=cli.timeout_s)
    )
    async with await opening as engine:
        if port is None:
            exporter = MetricsExporter(engine, "metrics", status=dict)
            print_text(*(await exporter.page({})).decode().splitlines())
            await exporter.close()
            return
        stopping = asyncio.Event()
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, stopping.set)
        server.attach(lambda: {"healthy": True, "ready": None}, engine, "metrics")
        url = f"http://{host}:{port}{path_prefix}/metrics"
        cli.print({"url": url}, f"metrics at {url}")
        await stopping.wait()
        await server.close()
