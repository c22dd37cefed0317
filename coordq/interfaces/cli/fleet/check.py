"""Implements the `coordq fleet check` command."""

from __future__ import annotations

import click

from coordq.base import tracing
from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import DURATION
from coordq.interfaces.cli.views.findings import print_findings
from coordq.interfaces.cli.views.table import print_json


@click.command("check", cls=CLICommand)
@option("--agents N", "How many agents must be online.", type=click.IntRange(0), default=1)
@option("--max-latency", "How long a message may take.", type=DURATION, default="50ms")
@option("--timeout", "How long to wait for answers.", type=DURATION, default="2s")
def check_command(cli: GlobalOptions, *, agents: int, max_latency: float, timeout: float) -> None:
    """Check that the fleet is ready for work, such as after a deploy.

    This checks the state of Redis and the fleet as `coordq doctor` does, and so fails if Redis or a
    topic is full, the fleet is read-only, or something is deadlocked. In addition, all registered
    agents must answer, enough of them must be online, and a message must arrive in time. The agents
    of a group that `coordq fleet up` has scaled to zero count as online. The exit code is 1 if a
    check fails. Warnings do not affect the exit code.

    The command sends a few messages through the bus, so it needs a Redis user who may write.
    """
    from coordq.interfaces.checks.checklist import run_checks
    from coordq.interfaces.checks.inspection import Inspection

    inspection = Inspection(
        cli.client, agents_min=agents, latency_max_s=max_latency, timeout_s=timeout
    )
    tracing.tracer = None  # Otherwise each test message would create a trace.
    findings = run_checks(inspection, "state", "search", "probe")
    is_ok = all(found.grade != "bad" for found in findings)
    if cli.json:
        checks = [found.to_json() | {"ok": found.grade != "bad"} for found in findings]
        print_json({"ok": is_ok, "checks": checks})
    else:
        print_findings(findings, bad="FAIL")
    if not is_ok:
        raise click.exceptions.Exit(1)
