"""A rehearsal answers waits only as its caller says, and never uses the application's Redis."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import coordq
from coordq.errors import InvalidInput, NotFound
from coordq.testing import rehearse
from tests.servers import Server
from tests.testing.rehearsal.applications import rehearse_source, write_application

pytestmark = pytest.mark.long

WAITING = """
    @agent.task
    def child(ctx: coordq.SyncContext):
        ctx.sleep(86400)
        return ctx.wait_signal("paid", timeout=3600)

    @agent.task
    def main(ctx: coordq.SyncContext):
        print("the task's own output")
        approval = ctx.wait_approval("refund", timeout=60)
        ctx.step("refund", post, "refund")
        return [approval.value, ctx.wait_for(ctx.spawn(child))]
"""
COMMAND = [sys.executable, "-m", "coordq", "rehearse", "app.py", "main"]


def run_command(*options: str, typed: str | None = None) -> subprocess.CompletedProcess[str]:
    """Runs `coordq rehearse`, on a terminal if the user types something."""
    keyboard, terminal = os.openpty()
    try:
        os.write(keyboard, (typed or "").encode())
        stdin = subprocess.DEVNULL if typed is None else terminal
        command = [*COMMAND, *options]
        return subprocess.run(command, stdin=stdin, capture_output=True, text=True, check=False)
    finally:
        os.close(keyboard)
        os.close(terminal)


def test_a_test_supplies_approvals_and_signals(received: list[str]) -> None:
    """The sleep is skipped, but the timeouts of the other waits are not."""
    approval = coordq.Approval(value="half")

    report = rehearse_source(WAITING, approve=lambda _: approval, signals=[("paid", 12.5)])

    assert (report.ok, report.result) == (True, ["half", 12.5])
    assert received == ["POST /refund"]


def test_it_stops_at_a_wait_that_nobody_answers(received: list[str]) -> None:
    """Nothing is approved by default."""
    assert "Nobody answered the approval 'refund'" in rehearse_source(WAITING).unfinished
    assert "rejected" in rehearse_source(WAITING, approve=lambda _: False).unfinished
    assert received == []

    report = rehearse_source(WAITING, approve=lambda _: True)

    assert not report.ok
    assert "Nobody sent the signal 'paid'" in report.unfinished


def test_the_command_takes_answers_from_options(received: list[str]) -> None:
    """Only the report goes to stdout, and the warning comes before the task's output."""
    write_application(WAITING)

    unanswered = run_command()
    answered = run_command("--approve", "refund=5", "--signal", "paid=12.5", "--json")

    assert unanswered.returncode == 1
    assert "Pass --approve or --signal" in unanswered.stdout
    assert answered.returncode == 0
    assert json.loads(answered.stdout)["ok"] is True
    assert json.loads(answered.stdout)["result"] == [5, 12.5]
    assert answered.stderr.index("once for real") < answered.stderr.index("the task's own output")
    assert received == ["POST /refund"]


def test_the_command_asks_on_a_terminal(received: list[str]) -> None:
    """The user approves, and types the signal's value."""
    write_application(WAITING)

    finished = run_command("--json", typed="y\n7\n")

    assert "main asks for 'refund'" in finished.stderr
    assert (finished.returncode, json.loads(finished.stdout)["result"]) == (0, [None, 7])
    assert received == ["POST /refund"]


@pytest.mark.parametrize(("answer", "runs"), [("y", b"2"), ("n", b"1")])
def test_the_command_asks_before_it_repeats_an_unknown_protocol(
    redis_server: Server, namespace: str, answer: str, runs: bytes
) -> None:
    """The counter shows whether the handler was replayed."""
    write_application(f"""
        import redis

        @agent.task
        def main(ctx: coordq.SyncContext):
            redis.from_url({redis_server.url!r}).incr({namespace!r})
            ctx.step("answer", lambda: 42)
    """)

    finished = run_command(typed=f"{answer}\n")

    assert finished.returncode == (0 if answer == "y" else 1)
    assert redis_server.ask("GET", namespace) == runs


def test_endless_and_failing_tasks_do_not_finish() -> None:
    """A loop of sleeps could otherwise pay for calls forever."""
    source = """
        @agent.task
        def endless(ctx: coordq.SyncContext):
            while True:
                ctx.sleep(60)

        @agent.task(max_attempts=2, backoff=coordq.Backoff(base=600))
        def failing(ctx: coordq.SyncContext):
            raise ValueError(f"attempt {ctx.attempt}")

        @agent.task
        def exiting():
            os._exit(3)
    """

    assert "after skipping 20 sleeps" in rehearse_source(source, "endless").unfinished
    assert "ValueError: attempt 2" in rehearse_source(source, "failing").unfinished
    assert "has exited" in rehearse_source(source, "exiting").unfinished


def test_the_applications_own_redis_is_not_used(
    redis_server: Server, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither the environment nor the application's own settings lead there."""
    monkeypatch.setenv("COORDQ_URL", redis_server.url)
    monkeypatch.setenv("COORDQ_NAMESPACE", namespace)

    report = rehearse_source(f"""
        os.environ["COORDQ_URL"] = {redis_server.url!r}
        coordq.configure(url={redis_server.url!r}, namespace={namespace!r})
        client = coordq.connect({redis_server.url!r}, namespace={namespace!r})

        @agent.task
        def child():
            return 1

        @agent.task
        def main(ctx: coordq.SyncContext):
            ctx.step("delay", lambda: child.delay().id)
            ctx.step("connect", lambda: coordq.connect().tasks.enqueue("child").id)
            ctx.step("module", lambda: client.tasks.enqueue("child").id)
    """)

    assert report.ok, report
    assert redis_server.ask("KEYS", f"*{namespace}*") == []


def test_a_failed_child_is_a_note() -> None:
    """The parent may well expect the failure."""
    report = rehearse_source("""
        @agent.task(max_attempts=1)
        def child():
            raise ValueError

        @agent.task
        def main(ctx: coordq.SyncContext):
            ctx.step("start", lambda: child.delay().id)
    """)

    assert report.ok, report
    assert "the task 'child' has failed" in report.notes[0].message


def test_the_commands_own_output_is_not_a_file_of_the_task() -> None:
    """The output goes into the folder that is examined after a step has run a program."""
    write_application("""
        @agent.task
        def main(ctx: coordq.SyncContext):
            ctx.step("greet", os.system, "echo hello")
    """)
    command = [sys.executable, "-m", "coordq", "rehearse", "app.py", "main"]

    with Path("output.txt").open("w") as output:
        done = subprocess.run(command, stdout=output, stderr=output, check=False, timeout=120)

    assert done.returncode == 0, Path("output.txt").read_text()


def test_wrong_input_is_rejected_before_anything_runs() -> None:
    """Each error says what is wrong."""
    write_application("@agent.task\ndef main(count: int): pass")
    Path("broken.py").write_text("import missing_package")

    with pytest.raises(NotFound, match="did you mean 'main'"):
        rehearse("app.py", "mian")
    assert "count" in rehearse("app.py", "main", {"count": "many"}).unfinished
    with pytest.raises(InvalidInput, match="missing_package"):
        rehearse("broken.py", "main")


def test_it_waits_for_a_listener_that_is_at_work() -> None:
    """The listener continues only once the rehearsal has found no way to end the wait."""
    source = """
    import asyncio, os

    @agent.on("orders")
    async def clerk(ctx: coordq.Context, body: str):
        while not os.path.exists("asked"):
            await asyncio.sleep(0.01)
        await ctx.client.tasks.approve(body, value="done")

    @agent.task
    def main(ctx: coordq.SyncContext):
        ctx.publish("orders", ctx.task_id)
        return ctx.wait_approval("order").value
    """

    report = rehearse_source(source, approve=lambda _: Path("asked").touch())

    assert (report.unfinished, report.result) == ("", "done")
