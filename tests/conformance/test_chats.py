"""Signals reach their unique key on every engine, also on the shards of a Cluster."""

from __future__ import annotations

import pytest

import coordq
from coordq.testing import InProcessWorker

pytestmark = pytest.mark.integration
agent = coordq.Agent("assistant")


@agent.task(unique="one")
def one_message(ctx: coordq.SyncContext, start: int) -> None:
    message = ctx.wait_signal("message")
    if ctx.attempt == 1:
        raise coordq.Retry(0)
    ctx.emit([start, message])


def test_each_tenant_has_its_own_signals(engine_url: str, namespace: str) -> None:
    """A retry gets the same signal, and a new round has the arguments of the last sender."""
    handles = {}
    with coordq.connect(engine_url, namespace=namespace) as client:
        for number in range(2):
            for tenant in "abc":
                task = one_message.options(tenant=tenant).item(number)
                handles[tenant] = client.tasks.signal_with_start(
                    task, "message", f"{tenant}{number}", idempotency_key=str(number)
                )
        with InProcessWorker(client, agent):
            for tenant, handle in handles.items():
                *items, _end = handle.stream(timeout=60)
                assert [item.chunk for item in items] == [[0, f"{tenant}0"], [1, f"{tenant}1"]]
