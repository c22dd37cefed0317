"""Tests of results that count only after a second agent has accepted them."""

from __future__ import annotations

import json
import signal
import textwrap
from pathlib import Path
from typing import Any

import pytest

from coordq import Client
from coordq.errors import TaskFailed
from coordq.testing import run_burst
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.batch import Batch
from coordq.work.handlers.context import Context
from coordq.work.tasks.model import TaskState
from coordq.work.tasks.options.backoff import Backoff
from coordq.work.worker.child.running.result_validation import _read_answer
from tests.fixtures.processes import NewWorker
from tests.raising import raises_code
from tests.waiting import wait_until

PAIR = """
    import os
    from pathlib import Path
    from coordq.work.handlers.agent import Agent
    from coordq.work.tasks.options.backoff import Backoff
    from coordq.work.handlers.context import Context

    writer = Agent("writer", role="writer")
    critic = Agent("critic", role="critic")

    def note(path: str, line: str) -> int:
        with open(path, "a") as file:
            file.write(line + "\\n")
        return len(Path(path).read_text().splitlines())

    @writer.task(validate_by="critic", max_attempts=3, backoff=Backoff(base=0.01))
    async def write(ctx: Context, path: str, good_from: int = 1) -> dict:
        turn = note(path, f"{ctx.attempt} {ctx.state}")
        await ctx.checkpoint(f"after {turn}")
        return {"turn": turn, "good": turn >= good_from}

    @writer.task(validate_by="critic")
    def write_in_a_thread(path: str) -> dict:
        return {"turn": note(path, "thread"), "good": True}

    @writer.task(validate_by="critic", isolation="process")
    def write_apart(path: str) -> dict:
        return {"turn": note(path, "apart"), "good": True}

    @writer.task(validate_by="critic", max_attempts=1)
    async def write_nonsense(path: str) -> str:
        note(path, "nonsense")
        return "nonsense"

    @critic.task
    async def validate(ctx: Context, task: str, args: dict, result: object) -> object:
        gate = Path(args["path"] + ".shut")
        if await ctx.step("is shut", gate.exists):
            await ctx.sleep(0.2)
        if not isinstance(result, dict):
            return "maybe"
        return {"ok": result["good"], "note": f"{task}: turn {result['turn']}"}
"""


@pytest.fixture
def targets(tmp_path: Path) -> tuple[str, ...]:
    """The targets of a worker with both agents."""
    file = tmp_path / "pair.py"
    file.write_text(textwrap.dedent(PAIR))
    return (str(file),)


@pytest.fixture
def pair(new_worker: NewWorker, tmp_path: Path, targets: tuple[str, ...]) -> Path:
    """The file that handlers write to, while a worker with both agents runs."""
    new_worker(targets=targets, processes=2)
    return tmp_path / "turns"


def turns(path: Path) -> list[str]:
    """Return the lines that handlers have written."""
    return path.read_text().splitlines()


@pytest.mark.parametrize("task", ["write", "write_in_a_thread", "write_apart"])
def test_accepted_result_counts(client: Client, pair: Path, task: str) -> None:
    """The handler is called once, although its task runs again for the verdict."""
    result = client.tasks.run(task, {"path": str(pair)}, timeout=20)

    assert result == {"turn": 1, "good": True}
    assert len(turns(pair)) == 1


def test_rejected_result_costs_an_attempt(client: Client, pair: Path) -> None:
    """The next attempt starts without a checkpoint, and its result is validated again."""
    handle = client.tasks.enqueue("write", {"path": str(pair), "good_from": 2})

    assert handle.result(timeout=60) == {"turn": 2, "good": True}
    assert turns(pair) == ["1 None", "2 None"]


def test_result_that_is_always_rejected_ends_as_a_dead_letter(client: Client, pair: Path) -> None:
    """The error contains the note of the agent that rejected it."""
    handle = client.tasks.enqueue("write", {"path": str(pair), "good_from": 9})

    with pytest.raises(TaskFailed, match="write: turn 3") as failed:
        handle.result(timeout=60)

    assert failed.value.error["code"] == "result-rejected"
    assert failed.value.reason == "rejected"
    assert len(turns(pair)) == 3


def test_invalid_verdict_rejects_the_result(client: Client, pair: Path) -> None:
    """Only a clear yes accepts a result."""
    handle = client.tasks.enqueue("write_nonsense", {"path": str(pair)})

    with pytest.raises(TaskFailed, match="'maybe' is not a valid answer"):
        handle.result(timeout=60)


@pytest.mark.long
def test_result_survives_a_crash_during_its_validation(
    client: Client, new_worker: NewWorker, tmp_path: Path, targets: tuple[str, ...]
) -> None:
    """It was saved, so the next worker does not call the handler again."""
    path = tmp_path / "turns"
    shut = Path(f"{path}.shut")
    shut.touch()
    first = new_worker(targets=targets)
    handle = client.tasks.enqueue("write", {"path": str(path)})
    wait_until(
        lambda: client.tasks.get(handle.id).state is TaskState.SUSPENDED, what="the validation"
    )
    first.signal_all(signal.SIGKILL)
    shut.unlink()
    new_worker(targets=targets)

    assert handle.result(timeout=60) == {"turn": 1, "good": True}
    assert len(turns(path)) == 1


@pytest.mark.parametrize(
    ("answer", "good"),
    [
        (True, True),
        (False, False),
        ({"ok": True}, True),
        ({"ok": False, "note": "x"}, False),
        (1, False),
        ("yes", False),
        (None, False),
        ({"ok": "yes"}, False),
        ([True], False),
    ],
)
def test_answer_is_true_or_an_object_with_ok(answer: object, good: bool) -> None:  # noqa: FBT001 - a table
    """Everything else rejects the result."""
    assert _read_answer(json.loads(json.dumps(answer)))[0] is good


async def write_lines(lines: list[str]) -> list[str]:
    return lines


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"validate_by": "writer"}, "validate its own results"),
        ({"validate_by": "a b"}, "not allowed"),
        ({"validate_by": 7}, "not a string"),
        ({"validate_by": "critic", "batch": Batch(size=5)}, "batch"),
        ({"validate_by": "critic", "name": "validate"}, "validate its own results"),
    ],
)
def test_invalid_validation_is_refused(options: dict[str, Any], words: str) -> None:
    """The author learns of it when the file is loaded."""
    agent = Agent("ada", role="writer")

    with raises_code("invalid-agent", match=words):
        agent.task(**options)(write_lines)


def test_handler_runs_again_only_after_a_rejection(client: Client) -> None:
    """It then starts without its checkpoint. An accepted result is the one that was saved."""
    writer = Agent("writer")
    critic = Agent("critic", role="critic")
    states = []

    @writer.task(validate_by="critic", backoff=Backoff.fixed(0))
    async def write(ctx: Context) -> int:
        states.append(ctx.state)
        await ctx.checkpoint("drafted")
        return len(states)

    @critic.task
    async def validate(task: str, args: dict[str, Any], result: int) -> bool:
        return (task, args, result) == ("write", {}, 2)

    handle = write.enqueue(client)
    run_burst(client, writer, critic)

    assert (handle.describe().result, states) == (2, [None, None])
