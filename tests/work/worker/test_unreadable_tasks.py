"""Tests that a worker makes dead letters of tasks that it cannot read, and runs the others."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from coordq import Client, Flow
from coordq.engine import keys
from coordq.errors import FlowFailed, UnrecognizedData
from tests.damage import DEEP
from tests.waiting import wait_until
from tests.work.shard_client import ShardClient
from tests.work.tasks.audit.planted_errors import run_audit

OPTIONS = (
    b"t=x",
    b"p=9",
    b"y=" + b"9" * 400,
    b"h=1",
    b"h=" + DEEP,
    b"C=nan",
    b"c=@x",
    b"\xff",
    b"b=?",
)
RECORDS = (
    *(b'q1\ndefault echo %b\n{"text":""}' % option for option in OPTIONS),
    *(b"q1\ndefault echo\n" + args for args in (DEEP, b"\xff", b"@", b'{ "$from":' + DEEP)),
    b"q1 0 %b 0 0 - - -\ndefault echo\n{}" % (b"9" * 30),
    b"j1\ndefault echo\n{}",
)
BREAKS_A_LOOP = """
import asyncio
from coordq import Agent, Context
agent = Agent("a")

@agent.task
async def break_commit_loop() -> None:
    while True:
        for task in asyncio.all_tasks():
            loop = task.get_coro()
            if loop.__name__ == "_commit_loop" and not hasattr(loop.cr_await, "cr_code"):
                return task._fut_waiter.set_exception(RecursionError("in the loop"))
        await asyncio.sleep(0.01)
"""


@pytest.mark.quick
def test_bad_tasks_become_dead_letters_and_their_batch_runs(
    client: Client, new_worker: Any
) -> None:
    """Ready or delayed: the bytes stay, and whoever waits for one gets a clear error."""
    root, redis = keys.root(client.namespace, 0), client.engine.execute
    bad, good = {client.tasks.enqueue("echo", delay=9000).id: b"junk\njunk"}, []
    redis(0, "ZADD", f"{root}due", 0, *bad)
    for record in RECORDS:
        bad[client.tasks.enqueue("echo").id] = record
        good.append(client.tasks.enqueue("echo", {"text": "fine"}))
    for task_id, record in bad.items():
        redis(0, "SET", keys.task(root, task_id), record)

    worker = new_worker(processes=1)

    assert {task.result(60) for task in good} == {"fine"}
    wait_until(lambda: {one.id for one in client.dead_letters.list()} == set(bad), what="all dead")
    for task_id, record in bad.items():
        assert record.partition(b"\n")[2] in redis(0, "GET", keys.task(root, task_id))
    with pytest.raises(UnrecognizedData):
        client.tasks.result(list(bad)[1], timeout=60)
    assert f"task {list(bad)[1]} cannot be read" in worker.log()
    assert len(worker.children()) == 1


def test_a_flow_whose_last_node_is_lost_fails(client: Client) -> None:
    """No node is left, but the work was not done; a retry does not change that."""
    flow, shard = Flow("payout"), ShardClient(client.engine)
    flow.task("job")
    damaged, deleted = client.flows.run(flow), client.flows.run(flow)
    shard.execute("SET", keys.task(shard.root, client.flows.get(damaged.id).nodes[0].id), "junk")
    shard.execute("DEL", keys.task(shard.root, client.flows.get(deleted.id).nodes[0].id))
    shard.claim()

    run_audit(shard)

    assert [one.state for one in client.flows.list()] == ["failed", "failed"]
    assert client.flows.retry(damaged.id).state == "failed"
    with pytest.raises(FlowFailed):
        deleted.result(timeout=60)


def test_a_child_whose_loop_fails_is_replaced(
    client: Client, new_worker: Any, tmp_path: Path
) -> None:
    """It would otherwise look healthy and commit nothing."""
    file = tmp_path / "breaks.py"
    file.write_text(BREAKS_A_LOOP)
    worker = new_worker(targets=(str(file),), processes=1)

    client.tasks.enqueue("break_commit_loop")

    wait_until(lambda: len(worker.children()) > 1, what="another child")
    assert "RecursionError: in the loop" in worker.log()
