"""`coordq check-replay` lists the tasks that new code does not fit, and changes nothing."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

import coordq
from coordq import Agent, Client, Context
from coordq.engine import dry_run, scripts
from coordq.errors import Refused
from coordq.testing import SavedJournal, run_burst
from tests.fixtures.commands import Shell
from tests.redis_users import add_user, denials
from tests.servers import Server

HEAD = """
import threading
import coordq
agent = coordq.Agent("shop")
"""
CHANGED = """
@agent.task
async def refund(ctx, order: int):
    print("replaying")
    await ctx.step("check" if order else "look up", int)
    await ctx.wait_approval("ok", proposal="new")

@agent.task
async def ship(ctx, order: int):
    await ctx.step("look up", int)
    await ctx.wait_signal("approved")

@agent.task
async def bill(ctx, invoice: str): ...
"""
WRITING = """
@agent.task
def notify(): ...

def write_elsewhere():
    notify.delay()
    try:
        with coordq.connect() as client:
            client.queues.pause("default")
    except coordq.errors.Refused:
        pass

write_elsewhere()

@agent.task(isolation="process")
def refund(ctx, order: int):
    assert ctx.client.tasks.get(ctx.task_id).state == "suspended"
    ctx.log("line")
    ctx.progress(1, 2)
    ctx.spend(1)
    ctx.emit("chunk")
    ctx.publish("orders", {})
    ctx.patched("change")
    ctx.checkpoint(1)
    notify.delay()
    ctx.client.tasks.enqueue("notify", {"text": "x" * 2_000_000})
    thread = threading.Thread(target=write_elsewhere)
    thread.start()
    thread.join()
    if order == 1:
        ctx.client.tasks.cancel(ctx.task_id)
    if order == 2:
        ctx.client.engine.execute(0, "SET", "key", "value")
    ctx.step("look up", int)
    ctx.wait_approval("ok")
"""


@pytest.fixture(autouse=True)
def _own_import_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "path", list(sys.path))


@pytest.fixture
def client(sharded_url: str) -> Iterator[Client]:
    """A client of a namespace with several shards."""
    with coordq.connect(sharded_url) as made:
        yield made


def begin(client: Client, **amounts: int) -> dict[str, list[str]]:
    """Lets so many tasks of each name wait for an approval, and returns their ids."""

    async def handler(ctx: Context, order: int) -> None:
        await ctx.step("look up", int, order)
        await ctx.wait_approval("ok")

    agent = Agent("shop")
    ids = {}
    for name, amount in amounts.items():
        agent.task(name=name)(handler)
        ids[name] = [client.tasks.enqueue(name, {"order": order}).id for order in range(amount)]
    run_burst(client, agent)
    return ids


def checkout(folder: Path, code: str) -> str:
    """Writes the new code, and returns its target."""
    file = folder / f"shop_{uuid4().hex}.py"  # modules are imported only once
    file.write_text(HEAD + code)
    return str(file)


def dump(server: Server, namespace: str) -> dict[bytes, Any]:
    """Returns all keys of a namespace with their values."""

    def value_of(key: bytes) -> Any:
        if server.ask("TYPE", key) not in (b"hash", "hash"):
            return server.ask("DUMP", key)
        # Even a read may rehash it, which changes the order of the fields in a dump.
        return {field: server.ask("HGET", key, field) for field in server.ask("HKEYS", key)}

    return {key: value_of(key) for key in server.ask("KEYS", f"*{namespace}*")}


def problems(report: dict[str, Any]) -> dict[tuple[str, str], int]:
    """Returns how many tasks each name has with each status."""
    return {(one["status"], one["name"]): one["count"] for one in report["problems"]}


def test_problems_are_grouped_and_decide_the_exit_code(
    client: Client, redis_url: str, tmp_path: Path
) -> None:
    """A pipeline goes on only if each task was checked and fits."""
    ids = begin(client, refund=6, ship=1, bill=1, other=1)
    client.tasks.enqueue("not-begun")
    target = checkout(tmp_path, CHANGED)
    shell = Shell(redis_url, client.namespace)

    result = shell("check-replay", target, "--json")
    report = json.loads(result.stdout)
    assert (result.exit_code, report["ok"], report["tasks"]) == (1, False, 9)
    assert problems(report) == {
        ("held", "refund"): 5,
        ("fits", "refund"): 1,
        ("wait-changed", "ship"): 1,
        ("invalid-arguments", "bill"): 1,
        ("unknown", "other"): 1,
    }
    assert report["problems"][0]["ids"] == sorted(ids["refund"][1:])

    text = shell("check-replay", target).stdout
    assert "refund (5 tasks): The journal has the step 'look up' next, but the handler" in text
    assert " and 2 more\n" in text
    assert text.endswith("9 tasks in progress. Matching: 1. Not matching: 7. Not checked: 1.\n")

    for task_id in ids["refund"][1:]:
        client.tasks.cancel(task_id, force=True)
    chosen = ("check-replay", target, "--name", "refund", "--name", "other")
    assert shell(*chosen).exit_code == 1
    result = shell(*chosen, "--ignore-unknown")
    assert result.exit_code == 0
    assert "It would ask for the approval 'ok' again, with another proposal." in result.stdout


@pytest.mark.integration
def test_the_ids_of_tool_calls_do_not_split_a_problem(
    client: Client, redis_url: str, tmp_path: Path
) -> None:
    """Each run of an agent has other ids, so one change would fill the whole report."""
    agent = Agent("shop")

    @agent.task
    async def refund(ctx: Context, order: int) -> None:
        await ctx.wait_approval(f"clerk/1/pay[call_{order}]")

    for order in (1, 2):
        refund.enqueue(client, order)
    run_burst(client, agent)

    result = Shell(redis_url, client.namespace)("check-replay", checkout(tmp_path, CHANGED))

    assert "refund (2 tasks): The task waits at the approval 'clerk/1/pay[...]'" in result.stdout


@pytest.mark.integration
@pytest.mark.parametrize("role", ["admin", pytest.param("reader", marks=pytest.mark.integration)])
def test_nothing_is_written_by_any_way(
    client: Client, redis_server: Server, tmp_path: Path, role: str
) -> None:
    """Not by the context, a client, an import, or a thread without the handler's context."""
    ids = begin(client, refund=3)["refund"]
    shell = Shell(add_user(redis_server, role, client.namespace), client.namespace)
    before = dump(redis_server, client.namespace)

    blobs = tmp_path / "blobs"
    result = shell(
        "check-replay", checkout(tmp_path, WRITING), "--json", COORDQ_BLOB_URL=str(blobs)
    )

    assert dump(redis_server, client.namespace) == before
    assert not blobs.exists()
    assert denials(redis_server, client.namespace) == []
    report = json.loads(result.stdout)
    assert report["counts"]["fits"] == 1
    assert {one["problem"]: one["ids"] for one in report["problems"]} == {
        "A write to Redis (tasks/cancel_task) outside steps was refused": [ids[1]],
        "A write to Redis (SET) outside steps was refused": [ids[2]],
    }


@pytest.mark.integration
def test_each_script_compiles_with_the_guard(redis_server: Server) -> None:
    """The guard takes one of the locals and upvalues of which Lua allows only so many."""
    for name in scripts.names():
        _, source = dry_run.read_only(dry_run.DryRun(), ("EVAL", scripts.load(name).source))
        assert redis_server.ask("SCRIPT", "LOAD", source)
    with pytest.raises(Refused):
        dry_run.read_only(dry_run.DryRun(), ("XREADGROUP",))


def test_an_unused_namespace_does_not_pass(
    redis_server: Server, namespace: str, tmp_path: Path
) -> None:
    """A mistyped name would otherwise let every deploy through."""
    result = Shell(redis_server.url, namespace)("check-replay", checkout(tmp_path, CHANGED))

    assert result.exit_code == 3
    assert "has never been used" in result.stderr
    assert dump(redis_server, namespace) == {}


@pytest.mark.integration
def test_the_command_prints_the_journal_that_python_saves(
    client: Client, redis_url: str, tmp_path: Path
) -> None:
    """Either file can go to the test helper."""
    (task_id,) = begin(client, refund=1)["refund"]
    file = tmp_path / "refund.json"
    file.write_text(Shell(redis_url, client.namespace)("task", "journal", task_id).stdout)

    assert SavedJournal.load(file).to_json() == client.tasks.journal(task_id).to_json()


@pytest.mark.integration
def test_a_handler_that_hangs_does_not_hang_the_pipeline(
    client: Client, sharded_url: str, tmp_path: Path
) -> None:
    """Python would wait for its thread before it exits."""
    begin(client, refund=1)
    code = """
import asyncio
@agent.task
async def refund(ctx, order: int):
    await asyncio.to_thread(threading.Event().wait)
"""
    command = ["-m", "coordq", "check-replay", checkout(tmp_path, code), "--timeout", "0.1"]
    environment = {**os.environ, "COORDQ_URL": sharded_url}
    result = subprocess.run(
        [sys.executable, *command], env=environment, capture_output=True, text=True, check=False
    )

    assert result.returncode == 1
    assert "The handler ran for 100ms before it came to the step 'look up'" in result.stdout
