"""Neither a fallback nor a retry gets ahead of the parents that a node has waited for."""

from __future__ import annotations

import pytest

from coordq import Agent, Client, Context, Flow
from coordq.engine.codes import DUE
from coordq.errors import Conflict
from coordq.testing import run_burst
from coordq.work.flows.status.causes import causing_nodes
from tests.fixtures.commands import Shell
from tests.work.shard_client import ShardClient
from tests.work.tasks.audit.planted_errors import run_audit

pytestmark = pytest.mark.integration

agent = Agent("payments")


@agent.task
def pay() -> None:
    pass


@agent.task(max_attempts=1)
async def refund(ctx: Context) -> None:
    await ctx.step("look up", lambda: None)
    raise ValueError("declined")


def states(client: Client, flow_id: str) -> dict[str, str]:
    """Returns the state of each node by its key."""
    return {node.key: node.state for node in client.flows.get(flow_id).nodes}


def time_out(client: Client, task_id: str) -> None:
    """Lets the total timeout of a task pass."""
    ShardClient(client.engine).make_due(DUE.TOTAL_TIMEOUT + task_id)
    run_burst(client, agent)


@pytest.fixture
def flow_id(client: Client) -> str:
    """A flow whose node `card` waits for an approval, and has two fallbacks."""
    flow = Flow("order")
    invoice = flow.task(pay, key="invoice", total_timeout="1d")
    cash = flow.task(pay, key="cash")
    approval = flow.approval("approval")
    card = flow.task(pay, key="card", after=approval, total_timeout="1d", fallback=[invoice, cash])
    flow.task(pay, key="tip", after=card)
    return client.flows.run(flow).id


def id_of(client: Client, flow_id: str, key: str) -> str:
    """Returns the id of a node's task."""
    return client.flows.get(flow_id).node(key).id


def test_a_fallback_does_not_pass_an_approval(client: Client, flow_id: str) -> None:
    """The flow fails, and its retry waits for the approval again."""
    time_out(client, id_of(client, flow_id, "card"))

    assert states(client, flow_id) == {
        "approval": "suspended",
        "card": "failed",
        "invoice": "cancelled",
        "cash": "cancelled",
        "tip": "cancelled",
    }
    client.tasks.reject(id_of(client, flow_id, "approval"))
    failed = client.flows.get(flow_id)
    assert failed.state == "failed"
    assert {node.key for node in causing_nodes(failed)} == {"approval", "card"}
    assert "coordq retry" not in client.tasks.why(id_of(client, flow_id, "card"))

    client.flows.retry(flow_id)
    run_burst(client, agent)
    assert states(client, flow_id)["card"] == "waiting"

    client.tasks.approve(id_of(client, flow_id, "approval"))
    run_burst(client, agent)
    assert client.flows.get(flow_id).state == "succeeded"
    assert run_audit(ShardClient(client.engine), dry_run=True).findings == []


def test_the_timeout_of_an_unused_fallback_starts_nothing(client: Client, flow_id: str) -> None:
    """It does not fail the flow either."""
    time_out(client, id_of(client, flow_id, "invoice"))

    assert states(client, flow_id)["cash"] == "cancelled"
    client.tasks.approve(id_of(client, flow_id, "approval"))
    run_burst(client, agent)
    ended = client.flows.get(flow_id)
    assert (ended.state, ended.failures()) == ("succeeded", ())
    assert run_audit(ShardClient(client.engine), dry_run=True).findings == []


@pytest.mark.parametrize("key", ["card", "invoice", "tip"])
def test_a_retry_does_not_pass_a_rejected_approval(client: Client, flow_id: str, key: str) -> None:
    """The error names the command that asks for the approval again."""
    client.tasks.reject(id_of(client, flow_id, "approval"))
    before = states(client, flow_id)

    with pytest.raises(Conflict, match=f"coordq flow retry {flow_id}"):
        client.tasks.retry(id_of(client, flow_id, key))

    assert states(client, flow_id) == before


def test_requeueing_all_dead_letters_does_not_pass_an_approval(
    client: Client, flow_id: str, caplog: pytest.LogCaptureFixture
) -> None:
    """A warning says why one of them is left."""
    time_out(client, id_of(client, flow_id, "card"))

    assert client.dead_letters.requeue(everything=True) == 0

    assert states(client, flow_id)["card"] == "failed"
    assert f"coordq flow retry {flow_id}" in caplog.text


def test_the_command_says_which_dead_letter_it_has_kept(
    client: Client, flow_id: str, shell: Shell
) -> None:
    """It does not claim that the id is no dead letter."""
    card = id_of(client, flow_id, "card")
    time_out(client, card)

    kept = shell.json("dead-letter", "requeue", card)["kept"]

    assert f"coordq flow retry {flow_id}" in kept[card]


def test_a_rewind_does_not_pass_an_approval(client: Client) -> None:
    """The node has steps from before the retry of its flow."""
    flow = Flow("order")
    flow.task(refund, after=flow.approval("approval"), on="failure")
    flow_id = client.flows.run(flow).id
    client.tasks.reject(id_of(client, flow_id, "approval"))
    run_burst(client, agent)
    client.flows.retry(flow_id)
    client.tasks.cancel(id_of(client, flow_id, "refund"))

    with pytest.raises(Conflict, match="coordq flow retry"):
        client.tasks.retry(id_of(client, flow_id, "refund"), from_step="look up")


def test_a_callback_can_be_retried_once_its_flow_has_succeeded(client: Client) -> None:
    """Its total timeout has passed before that."""
    flow = Flow("order")
    flow.approval("approval")
    flow.on_success(pay, total_timeout="1d")
    flow_id = client.flows.run(flow).id
    callback = id_of(client, flow_id, "pay")
    time_out(client, callback)
    with pytest.raises(Conflict):
        client.tasks.retry(callback)

    client.tasks.approve(id_of(client, flow_id, "approval"))

    assert client.tasks.retry(callback).state == "ready"
