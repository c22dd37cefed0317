"""When nothing happens, commands say why, and what to do."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable
from pathlib import Path
from threading import Event
from typing import Any

import pytest

from coordq import Agent, Client, Context, Flow, Reject, connect
from coordq.engine import keys
from coordq.errors import FlowFailed
from coordq.interfaces.cli import notices
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.testing import run_burst
from coordq.work.tasks.calls.heartbeat import HeartbeatRequest, heartbeat
from tests.fixtures.commands import Shell, end
from tests.forms import by_form
from tests.interfaces.test_cli_init_worker_dev_top import running
from tests.replicas import SentinelGroup
from tests.work.manual_worker import claim_task, report_output, succeed

PRINTING = """
from coordq import Agent
agent = Agent("mailer")

@agent.task(queue="mail")
def send(to: str, copies: int, tags: list[str], urgent: bool = False) -> str:
    print("sending to", to)
    return "sent"
"""


def add_worker(client: Client, name: str = "w", state: str = "running") -> None:
    info = {"state": state, "queues": ["default"], "agents": [{"name": "a", "tasks": ["job"]}]}
    request = HeartbeatRequest(name, info=json.dumps(info).encode(), lease_ms=600_000)
    client.engine.run(heartbeat(0, request))


def warnings(shell: Shell, check: str) -> str:
    found = shell.json("doctor")["checks"]
    return " ".join(o["message"] for o in found if (o["check"], o["grade"]) == (check, "warn"))


def line_with(process: Any, text: str) -> str:
    return str(next(line for line in process.stdout if text in line))


@pytest.mark.integration
@pytest.mark.parametrize("command", ["enqueue job --wait", "flow run flow.json --wait"])
def test_a_wait_says_why_and_goes_on(
    shell: Shell, client: Client, tmp_path: Path, command: str
) -> None:
    """Without it, a missing worker looks like a command that hangs."""
    (tmp_path / "flow.json").write_text('{"name": "f", "tasks": {"a": {"task": "job"}}}')
    with running(command.split(), shell, tmp_path) as process:
        assert "No worker is alive" in line_with(process, "waiting for")
        end(client, client.tasks.list(state="ready")[0].id, "succeeded")

        assert process.wait(60) == 0


@pytest.mark.long
def test_the_command_that_dev_suggests_works_and_prints_are_shown(
    shell: Shell, tmp_path: Path
) -> None:
    """It has the required arguments and the queue; the handler does not flush."""
    (tmp_path / "mailer.py").write_text(PRINTING)
    with running(["dev", "mailer.py"], shell, tmp_path) as process:
        command = line_with(process, "Try: coordq ").partition("Try: coordq ")[2]

        assert shell.line(*shlex.split(command)) == "sent"
        assert "sending to hi" in line_with(process, "sending")


@pytest.mark.integration
@pytest.mark.has_long_form
@pytest.mark.parametrize(
    ("name", "options", "reason"),
    [
        ("jbo", {}, "named 'jbo'"),
        ("jbo", {"tenant": "acme"}, "named 'jbo'"),
        ("jbo", {"delay": 3600}, "named 'jbo'"),
        ("job", {"queue": "other"}, "serves queue 'other'"),
        ("job", {"role": "writer"}, "role 'writer'"),
        ("job", {"capabilities": ["gpu"]}, "capabilities gpu"),
    ],
)
def test_doctor_finds_a_task_that_nobody_can_run(
    shell: Shell, client: Client, name: str, options: dict[str, Any], reason: str
) -> None:
    """It does so behind a backlog of other tasks, and until the task is cancelled."""
    add_worker(client)
    client.tasks.enqueue_many([("job", {})] * by_form(short=3 if options else 1200, long=1200))
    stuck = client.tasks.enqueue(name, **options)

    assert reason in warnings(shell, "tasks")
    assert "No problems" not in shell("doctor").stderr
    stuck.cancel()
    assert not warnings(shell, "tasks")


def test_schedules_say_that_nobody_runs_them(shell: Shell, client: Client) -> None:
    """A paused schedule is not expected to fire."""
    add_worker(client)
    shell("schedule", "add", "s", "jbo", "--every", "1h")

    assert "named 'jbo'" in warnings(shell, "schedules")
    client.schedules.pause("s")
    assert not warnings(shell, "schedules")


def test_stalled_workers_are_not_called_draining(shell: Shell, client: Client) -> None:
    """One needs a look at the handler, the other needs a new worker."""
    task = client.tasks.enqueue("job")
    add_worker(client, "one", "stalled")
    assert "draining" not in client.tasks.why(task.id)

    add_worker(client, "two", "draining")

    assert re.search("two is draining.*one is stalled", client.tasks.why(task.id))
    assert "stalled: one" in shell("doctor").stdout


@pytest.mark.integration
@pytest.mark.parametrize("others", [0, 1])
@pytest.mark.parametrize(
    "command",
    ["dead-letter requeue --all", "dead-letter requeue {} --json", "retry {}"],
)
def test_a_requeued_node_continues_its_flow(
    shell: Shell, client: Client, command: str, others: int
) -> None:
    """If the flow had not ended yet, the command says when."""
    flow = Flow("f")
    flow.task("second", {"text": flow.task("first", max_attempts=1)})
    for _ in range(others):
        flow.task("other")
    handle = client.flows.run(flow)
    (first,) = client.tasks.list(state="ready", name="first")
    end(client, first.id, "failed", "down")
    advice = f"coordq flow retry {handle.id}"
    assert advice in client.tasks.why(first.id)

    warning = shell(*command.format(first.id).split()).stderr

    assert ("when the rest of flow" in warning) == bool(others)
    for task in client.tasks.list(state="ready"):
        end(client, task.id, "succeeded", "text")
    assert [task.name for task in client.tasks.list(state="ready")] == ["second"]


def test_why_and_retry_take_the_id_of_a_flow(shell: Shell, client: Client) -> None:
    """Ids of flows look like those of tasks. A cancelled node is named as the cause."""
    flow = Flow("f")
    flow.chain("first", "second")
    handle = client.flows.run(flow)
    assert "waits for its node first" in shell("why", handle.id).stdout

    client.tasks.cancel(handle.describe().node("first").id, reason="too dear")

    cause = "first: cancelled: too dear"
    assert cause in shell("why", handle.id).stdout
    assert cause in shell("flow", "show", handle.id).stdout
    with pytest.raises(FlowFailed, match=cause):
        handle.result(60)
    assert "running" in shell("retry", handle.id).stdout


@pytest.mark.integration
def test_show_and_retry_a_task_that_its_budget_has_stopped(shell: Shell, client: Client) -> None:
    """The error names the command that lets the task go on."""
    agent = Agent("spender")

    @agent.task
    async def spend(ctx: Context) -> None:
        for _ in range(2):
            await ctx.step("pay", ctx.spend, 1500)

    task_id = shell.line("enqueue", "spend", "--budget", "1000")
    run_burst(client, agent)
    shown = shell("show", task_id).stdout
    assert "1,500 of 1,000 units spent" in shown
    assert f"coordq retry {task_id} --budget" in shown
    assert shell.line("why", task_id).endswith(f"`coordq retry {task_id} --budget UNITS`.")
    assert "traceback" not in shown

    shell("retry", task_id, "--budget", "5000")
    assert "earlier error" in shell("show", task_id).stdout
    run_burst(client, agent)

    task = shell.json("show", task_id)
    assert task["state"] == "succeeded"
    assert task["budgets"] == [{"task_id": task_id, "cap": 5000, "spent": 3000}]


def test_show_and_why_of_a_task_whose_child_keeps_its_budget(shell: Shell, client: Client) -> None:
    """The child has neither spawned it nor waited for it."""
    agent = Agent("spender")

    @agent.task
    async def spend(ctx: Context) -> None:
        await ctx.step("pay", ctx.spend, 1_234_567)
        await ctx.spawn("later", delay=3600, detached=True)

    task_id = shell.line("enqueue", "spend", "--budget", "2000000")
    run_burst(client, agent)

    assert "cost 1,234,567" in shell("show", task_id).stdout
    assert "or used its budget" in shell("why", task_id).stdout


shop = Agent("shop")


@shop.task
async def charge() -> None:
    raise Reject("no money")


@shop.task
async def order(ctx: Context) -> Any:
    await ctx.spawn(charge)
    return (await ctx.wait_approval("ship")).value


def test_why_names_the_task_for_which_a_record_is_kept(shell: Shell, client: Client) -> None:
    """Otherwise a dead letter that outlives its purge looks like a bug."""
    parent = order.enqueue(client)
    run_burst(client, shop)
    (child,) = client.tasks.list(state="failed")
    assert shell.line("why", child.id).endswith(f"{parent.id}, which spawned it or waited for it.")

    shell.line("dead-letter", "purge", "--all", "--yes")

    assert "It was purged, and is deleted when" in shell.line("why", child.id)


@pytest.mark.integration
@pytest.mark.parametrize(("typed", "value"), [("0.50", "0.50"), (":=0.50", 0.5), ("0.55", 0.55)])
def test_a_number_that_is_sent_as_text_is_pointed_out(
    shell: Shell, client: Client, typed: str, value: object
) -> None:
    """Nothing tells a price from a version, so the user has to learn how to say it."""
    handle = order.enqueue(client)
    run_burst(client, shop)

    commands = [
        shell("approve", handle.id, "--value", typed),
        shell("signal", "paid", typed),
        shell("enqueue", "job", f"amount={typed}".replace("=:", ":")),
    ]
    run_burst(client, shop)

    assert handle.result(60) == value
    assert {"arrives as text" in one.stderr for one in commands} == {isinstance(value, str)}


def test_a_signal_says_whether_it_is_kept(shell: Shell) -> None:
    """Both resume no task."""
    assert "kept for a day" in shell("signal", "paid").stdout
    assert shell.line("signal", "paid", "--ttl", "1h").endswith("kept for 1h")


def test_ids_of_flows_and_tasks_are_told_apart(shell: Shell, client: Client) -> None:
    """They look alike, and "it never existed" would be wrong."""
    flow = Flow("f")
    flow.task("job")
    flow_id, task_id = client.flows.run(flow).id, client.tasks.enqueue("job").id

    for command, instead in (("show", "show"), ("result", "show"), ("cancel", "cancel")):
        assert f"`coordq flow {instead} {flow_id}`" in shell(command, flow_id).stderr
    assert "--key" in shell("approve", task_id, "ship").stderr


def test_a_retry_waits_for_the_next_end_of_the_flow(shell: Shell, client: Client) -> None:
    """It does not report the last end. The nodes are kept for it."""
    flow = Flow("f")
    flow.task("job")
    flow.on_success("cheer")
    handle = client.flows.run(flow)
    node = handle.describe().node("job").id
    end(client, node, "failed")
    assert f"kept for its flow {handle.id}" in shell.line("why", node)
    assert "cheer  [on_success]" in shell("flow", "show", handle.id).stdout

    assert "wait-timeout" in shell("flow", "retry", handle.id, "--wait-timeout", "10ms").stderr


def test_a_wait_is_explained_only_while_nothing_works_on_the_task(client: Client) -> None:
    """A notice about healthy work is noise, but an expired lease is worth one."""
    task_id = client.tasks.enqueue("job").id
    assert "No worker is alive" in text_of(notices.why_task_waits(client, task_id))

    held = claim_task(client)
    report_output(client, held, progress={"done": 1})
    assert notices.why_task_waits(client, task_id) is None
    leases = f"{keys.root(client.namespace, 0)}lease"
    client.engine.execute(0, "ZADD", leases, 1, held.key)
    assert "expired" in text_of(notices.why_task_waits(client, task_id))

    succeed(client, held)
    assert notices.why_task_waits(client, task_id) is None


def text_of(notice: notices.WaitNotice | None) -> str:
    """Returns the text of a notice that must exist."""
    assert notice is not None
    return notice.text


def test_a_flow_is_explained_by_the_node_that_is_next(client: Client) -> None:
    """A flow does nothing itself, so the cause of its wait is in one of its nodes."""
    flow = Flow("f")
    flow.task("second", after=flow.task("first"))
    flow.on_success("cheer")
    handle = client.flows.run(flow)
    assert "It is a callback" in client.tasks.why(handle.describe().node("cheer").id)

    for name in ("first", "second", "cheer"):
        assert text_of(notices.why_flow_waits(client, handle.id)).startswith(f"node {name}: ")
        assert f"waits for its node {name}: " in client.tasks.why(handle.id)
        held = claim_task(client, name)
        assert notices.why_flow_waits(client, handle.id) is None
        succeed(client, held)

    assert notices.why_flow_waits(client, handle.id) is None
    assert client.tasks.why(handle.id) == "Flow 'f' has succeeded."


@pytest.mark.integration
@pytest.mark.parametrize(
    ("chosen", "timeout", "expected"), [(None, None, 60), (30, None, 30), (None, 5, 30)]
)
def test_a_wait_without_a_limit_outlasts_a_failover(
    sentinel_group: SentinelGroup,
    namespace: str,
    chosen: int | None,
    timeout: int | None,
    expected: int,
) -> None:
    """Sentinel needs longer than other commands wait for Redis."""
    with connect(sentinel_group.url, namespace=namespace, redis_timeout=30) as client:
        cli = GlobalOptions(redis_timeout=chosen, _client=client)
        with notices.explaining_wait(cli, lambda *_: None, "it", timeout):
            assert client.engine.redis_timeout_s == expected


def test_a_wait_prints_each_new_reason_once(
    client: Client, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A position that only counts down must not fill the terminal with notices."""
    monkeypatch.setattr(notices, "FIRST_CHECK_S", 0.001)
    _, first, waiting = (client.tasks.enqueue("job").id for _ in range(3))
    assert client.tasks.claim(me="ada")
    changes: list[Callable[[], object]] = [
        lambda: None,
        lambda: client.tasks.cancel(first),
        lambda: client.queues.pause("default"),
    ]
    all_given = Event()

    def explain(_client: Client, _subject: str) -> notices.WaitNotice | None:
        if not changes:
            all_given.set()
            return None
        changes.pop(0)()
        return notices.why_task_waits(client, waiting)

    with notices.explaining_wait(GlobalOptions(_client=client), explain, "it", None):
        assert all_given.wait(60)

    position, paused = capsys.readouterr().err.splitlines()
    assert position.startswith("coordq: waiting for it: It waits its turn: 1 tasks are before it")
    assert paused.startswith("coordq: waiting for it: Queue 'default' is paused.")
