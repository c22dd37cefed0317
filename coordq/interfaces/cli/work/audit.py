"""`coordq queue audit`."""

from __future__ import annotations

import click

from coordq.base.wording import pluralize
from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.views.table import print_json, print_table, print_text
from coordq.interfaces.cli.views.tasks import AUDIT_COLUMNS


@click.command("audit", cls=CLICommand)
@option("--repair", "Repair the problems, and report them as events.", is_flag=True)
def audit_command(cli: GlobalOptions, *, repair: bool) -> None:
    """Check the data in Redis for inconsistencies, and repair them.

    It compares every task with the queues, leases and counters, and is safe while tasks run. The
    leading supervisor does the same slowly in the background. The exit code is 1 if there are
    problems that were not repaired.
    """
    from coordq.work.tasks.audit._sync.api import Audit

    if not repair:
        cli.stop_waiting_for_replicas()
    engine = cli.client.engine
    reports = [Audit(engine, shard, dry_run=not repair).run() for shard in range(engine.shards)]
    findings = [finding for report in reports for finding in report.findings]
    unsettled = sorted({name for report in reports for name in report.unsettled})
    tasks = sum(report.tasks for report in reports)
    if cli.json:
        print_json(
            {"tasks": tasks, "findings": findings, "repaired": repair, "unsettled": unsettled}
        )
    else:
        if findings:
            print_table(AUDIT_COLUMNS, findings)
        problems = pluralize(len(findings), "problem")
        result = "no problems" if not findings else f"{problems}, now repaired"
        if findings and not repair:
            result = f"{problems}. Repair them: coordq queue audit --repair"
        print_text(f"Checked {pluralize(tasks, 'task')}: {result}", err=True)
        for name in unsettled:
            print_text(
                f"The counters of queue {name!r} could not be checked, because the queue is large "
                "and changed during the check. They were not changed.",
                err=True,
            )
    if findings and not repair:
        raise click.exceptions.Exit(1)
