"""An audit leaves flows alone while they grow, wait, fail and are retried."""

from __future__ import annotations

import random

import pytest

from coordq.base.ids import new_id
from coordq.work.flows import calls
from coordq.work.flows.model import CompiledNode
from tests.work.flows.flow_client import NODE_TASK_NAMES, FlowClient, after, node
from tests.work.replay.waits.wait_helpers import resolve, send_signal_page, suspend, wait
from tests.work.shard_client import ShardClient
from tests.work.tasks.audit.planted_errors import run_audit
from tests.work.tasks.audit.test_no_false_repairs import BackgroundAudits

pytestmark = pytest.mark.integration

ONES = (("success", "fail"), ("success", "skip"), ("success", "continue"), ("always", "fail"))


def random_flow(dice: random.Random, amount: int) -> list[CompiledNode]:
    """Tasks with up to three parents each; some wait for a person or a signal."""
    made: list[CompiledNode] = []
    for number in range(amount):
        parents = dice.sample(made, min(len(made), dice.randint(0, 3)))
        edges = [after(parent, *dice.choice(ONES)) for parent in parents]
        kind = dice.choice(("task", "task", "task", "approval", "signal"))
        name = {"task": "job"}.get(kind, f"coordq.{kind}")
        signal = "go" if kind == "signal" else ""
        made.append(node(f"n{number}", *edges, name=name, kind=kind, signal=signal))
    return made


def random_action(flows: FlowClient, dice: random.Random) -> bool:
    """Change a flow in some way. Returns False when nothing is left to do."""
    shard = flows.shard
    held = shard.claim(dice.randint(1, 4), served=NODE_TASK_NAMES).claims
    for claim in held:
        how = dice.choice(("succeeded", "succeeded", "failed", "cancelled", "retry", "wait"))
        if how == "wait":
            suspend(shard, claim, wait(dice.choice(("approval", "signal")), name="go"))
        else:
            shard.finish_one(claim, how, delay_ms=1)
    due = [member.decode() for member in shard.execute("ZRANGE", shard.key("due"), 0, -1)]
    if due:
        shard.make_due(*due)
        shard.promote()
    woken = 0
    while heard := send_signal_page(shard, "go", nonce=str(dice.random())).woken:
        woken += heard
    asked = suspended(shard)
    if asked and not held:
        resolve(shard, dice.choice(asked), approved=dice.random() < 0.7)
    return bool(held or due or woken or asked)


def suspended(shard: ShardClient) -> list[str]:
    """The tasks that wait for an approval, after the signal was sent."""
    tasks = [name for name in shard.keys_of_shard() if name.startswith(shard.key("t:"))]
    return [name[-22:] for name in tasks if shard.execute("GET", name).startswith(b"p")]


@pytest.mark.parametrize("seed", range(6))
def test_an_audit_after_each_step_of_a_flow_finds_nothing(shard: ShardClient, seed: int) -> None:
    """Every valid state is accepted."""
    dice = random.Random(seed)
    flows = FlowClient(shard)
    made = flows.start(*random_flow(dice, 14))
    assert run_audit(shard, dry_run=True).findings == []

    for _ in range(2):
        while flows.outcome(made) == "running":
            assert random_action(flows, dice), "something goes on as long as the flow does"
            assert run_audit(shard, dry_run=True).findings == []
        nonce = new_id()
        if flows.outcome(made) == "succeeded":
            break
        while shard.run(calls.retry(made.id, retry_id=nonce, limit=3)).more:
            assert run_audit(shard, dry_run=True).findings == []
    while flows.outcome(made) == "running":
        assert random_action(flows, dice)


def test_audits_during_changes_of_flows_repair_nothing(shard: ShardClient, redis_url: str) -> None:
    """Edges move between two reads."""
    dice = random.Random(11)
    flows = FlowClient(shard)

    def work() -> None:
        for _ in range(2):
            made = flows.start(*random_flow(dice, 30))
            while flows.outcome(made) == "running":
                assert random_action(flows, dice)

    BackgroundAudits(redis_url, shard.engine.namespace).during(work)
    assert run_audit(shard, dry_run=True).findings == []
