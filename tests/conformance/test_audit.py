"""An audit finds and repairs the same on every engine, shard by shard."""

from __future__ import annotations

import pytest

from coordq import Client, connect
from coordq.engine import keys
from coordq.work.tasks.audit._sync.api import Audit
from coordq.work.tasks.audit.calls import AuditReport

TASKS = 600
"""More than a page."""


def audits(client: Client, *, dry_run: bool) -> list[AuditReport]:
    """One audit of each shard."""
    reports = []
    for shard in range(client.engine.shards):
        report = Audit(client.engine, shard, dry_run=dry_run).run()
        reports.append(report)
    return reports


@pytest.mark.integration
def test_damage_on_each_shard_is_repaired(real_engine_url: str, namespace: str) -> None:
    """Counters, ready sets, leases and due times are damaged; each shard has its own audit."""
    with connect(real_engine_url, namespace=namespace) as client:
        client.tasks.enqueue_many([("echo", {"n": n}) for n in range(TASKS)])
        client.tasks.enqueue_many([("later", {"n": n}) for n in range(50)], delay=600)
        held = [client.tasks.claim(task.id, me="w1/0:a") for task in client.tasks.list()[:40]]
        assert len(held) == 40
        assert [one for report in audits(client, dry_run=True) for one in report.findings] == []
        for shard in range(client.engine.shards):
            root = keys.root(namespace, shard)
            client.engine.execute(shard, "DEL", f"{root}lease", f"{root}ready:default:2echo")
            client.engine.execute(shard, "DEL", f"{root}due", f"{root}queues")
            client.engine.execute(shard, "HINCRBY", f"{root}queue:default", "bytes", 5)

        found = audits(client, dry_run=False)

        assert sum(report.tasks for report in found) == TASKS + 50
        findings = [one.problem for report in found for one in report.findings]
        assert sum(problem.startswith("it ran without a lease") for problem in findings) == 40
        assert (
            sum(problem.startswith("it was scheduled without a due time") for problem in findings)
            == 50
        )
        assert sum(problem.startswith("it was ready, but") for problem in findings) == TASKS - 40
        assert sum(problem.startswith("bytes was stored") for problem in findings) == len(found)
        assert [one for report in audits(client, dry_run=True) for one in report.findings] == []
        assert client.queues.get("default").backlog == TASKS + 50
