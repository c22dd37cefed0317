"""Tests of commands that change tasks, queues and tenants, and of their confirmation."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable

import pytest

from coordq import Client, Flow
from tests.fixtures.commands import Shell

DeadLetter = Callable[..., str]
Stored = Callable[[], dict[bytes, bytes]]


def test_cancel_and_retry(shell: Shell, client: Client) -> None:
    """A single task needs no confirmation."""
    task_id = client.tasks.enqueue("echo", {}).id

    assert shell.line("cancel", task_id) == f"{task_id}\tcancelled"
    assert client.tasks.get(task_id).state == "cancelled"
    assert shell.line("retry", task_id) == f"{task_id}\tready"


def test_cancel_a_running_task(shell: Shell, client: Client) -> None:
    """The output says that the cancellation is only requested."""
    task_id = client.tasks.enqueue("echo", {}).id
    client.tasks.claim(task_id, me="hand")

    assert "requested from worker hand" in shell.line("cancel", task_id)
    assert client.tasks.get(task_id).cancel_requested


def test_cancel_with_force_does_not_wait(shell: Shell, client: Client) -> None:
    """Whoever holds the task may never answer."""
    task_id = client.tasks.enqueue("echo", {}).id
    client.tasks.claim(task_id, me="hand")

    assert shell.line("cancel", "--force", task_id) == f"{task_id}\tcancelled"


def test_cancel_continues_after_an_unknown_id(shell: Shell, client: Client) -> None:
    """An expired task does not stop the command."""
    ids = [client.tasks.enqueue("echo", {}).id for _ in range(2)]
    result = shell("cancel", ids[0], "0" * 22, ids[1], "--yes", "--json")

    assert result.exit_code == 3
    assert [one.get("state", one.get("error")) for one in json.loads(result.stdout)] == [
        "cancelled",
        "task-not-found",
        "cancelled",
    ]
    assert json.loads(result.stderr)["error"]["code"] == "task-not-found"


def test_dead_letters_are_listed_requeued_and_purged(
    shell: Shell, client: Client, dead_letter: DeadLetter
) -> None:
    """Filters select them."""
    first, second, third = dead_letter(), dead_letter("parse"), dead_letter(queue="mail")

    assert [task["id"] for task in shell.json("dead-letter", "list", "--name", "parse")] == [second]
    assert shell.json("dead-letter", "requeue", first) == {"requeued": 1}
    assert client.tasks.get(first).state == "ready"
    assert shell.json("dead-letter", "purge", "--queue", "mail", "--yes") == {"deleted": 1}
    assert shell.json("show", third)["expired"]
    assert shell.json("dead-letter", "requeue", "--all") == {"requeued": 1}


def test_purge_by_age(shell: Shell, dead_letter: DeadLetter) -> None:
    """Recent dead letters stay."""
    dead_letter()

    assert shell.json("dead-letter", "purge", "--older-than", "1d", "--yes") == {"deleted": 0}
    assert shell.json("dead-letter", "purge", "--all", "--yes") == {"deleted": 1}


def test_requeue_reports_unknown_ids(shell: Shell, dead_letter: DeadLetter) -> None:
    """The other dead letters are still requeued."""
    result = shell("dead-letter", "requeue", dead_letter(), "0" * 22)

    assert result.exit_code == 3
    assert "requeued 1" in result.stdout
    assert "1 of the 2 given ids" in result.stderr


def test_queue_settings(shell: Shell, client: Client) -> None:
    """They are the same as in the client."""
    shell("queue", "pause", "mail")
    assert client.queues.get("mail").paused

    shell("queue", "resume", "mail")
    limits = shell.json(
        "queue", "set", "mail", "--max-backlog", "10", "--max-bytes", "2MB", "--strict-priority"
    )
    assert (limits["max_backlog"], limits["resume_at"], limits["max_bytes"]) == (10, 8, 2 * 2**20)
    assert limits["strict_priority"]
    assert not limits["paused"]
    assert shell.json("queue", "set", "mail", "--max-backlog", "0", "--aged")["max_backlog"] == 0


def test_full_queue(shell: Shell) -> None:
    """The exit code is 5, so scripts can retry."""
    shell("queue", "set", "mail", "--max-backlog", "1")
    shell("enqueue", "echo", "-q", "mail")
    result = shell("enqueue", "echo", "-q", "mail", "--on-full", "reject", "--json")

    assert result.exit_code == 5
    assert json.loads(result.stderr)["error"]["code"] == "queue-full"
    assert shell("enqueue", "echo", "-q", "mail", "--on-full-timeout", "50ms").exit_code == 5


def test_purge_a_queue(shell: Shell, client: Client) -> None:
    """It prints the number of cancelled tasks."""
    client.tasks.enqueue_many([("echo", {"n": at}) for at in range(700)], queue="mail")

    assert shell.json("queue", "purge", "mail", "--yes") == {"queue": "mail", "cancelled": 700}
    assert client.queues.get("mail").ready == 0


@pytest.mark.integration
@pytest.mark.parametrize(
    "words",
    [
        ["queue", "purge", "default"],
        ["dead-letter", "purge", "--all"],
        ["fleet", "workers", "stop", "web-1"],
        ["cancel", "0" * 22, "1" * 22],
    ],
)
def test_commands_refuse_without_confirmation(
    shell: Shell, stored: Stored, dead_letter: DeadLetter, words: list[str]
) -> None:
    """Without a terminal and --yes, they neither wait nor change anything."""
    dead_letter()
    before = stored()
    result = shell(*words)

    assert result.exit_code == 2
    assert "add --yes" in result.stderr
    assert stored() == before


def test_confirmation_by_variable(shell: Shell, dead_letter: DeadLetter) -> None:
    """Like every other option."""
    dead_letter()

    assert shell("dead-letter", "purge", "--all", COORDQ_DEAD_LETTER_PURGE_YES="1").exit_code == 0


def test_tenants(shell: Shell, client: Client) -> None:
    """They are listed, and get weights."""
    shell("enqueue", "echo", "--tenant", "acme")

    assert (
        shell("queue", "tenant", "weight", "acme", "2.5").stdout
        == "tenant acme has the weight 2.5\n"
    )
    listed = shell.json("queue", "tenant", "list")
    assert listed == [
        {"name": "acme", "weight": 2.5, "started": 0, "backlog": 1, "queues": {}, "scheduled": 0}
    ]
    assert "acme" in shell("queue", "tenant", "list").stdout
    assert client.tenants.get("acme").weight == 2.5


def test_a_queue_may_ignore_tenants(shell: Shell, client: Client) -> None:
    """`--fair` reverts `--in-order`."""
    shell("queue", "set", "mail", "--in-order")
    assert "in order of age" in shell("queue", "show", "mail").stdout

    shell("queue", "set", "mail", "--fair")
    assert client.queues.get("mail").fair


def test_a_tenant_may_have_a_weight_in_one_queue(shell: Shell) -> None:
    """The list shows it beside the general weight."""
    shell("queue", "tenant", "weight", "school", "4", "--queue", "mail")

    assert "mail 4" in shell("queue", "tenant", "list").stdout


def test_bad_tenants_are_refused(shell: Shell) -> None:
    """The exit codes tell the reasons."""
    assert shell("queue", "tenant", "weight", "acme", "nan").exit_code == 2
    assert shell("queue", "tenant", "weight", "acme", "0").exit_code == 2
    assert shell("queue", "tenant", "weight", "a~b", "1").exit_code == 2
    assert shell("enqueue", "echo", "--tenant", "").exit_code == 2


def test_cancel_by_filter_counts_first(shell: Shell, client: Client) -> None:
    """A dry run and a missing confirmation change nothing."""
    client.tasks.enqueue_many([("echo", {})] * 3, tenant="acme")
    client.tasks.enqueue("echo", {})

    assert shell.line("cancel", "--tenant", "acme", "--dry-run") == "would cancel 3 tasks"
    assert "Cancel 3 tasks?" in shell("cancel", "--tenant", "acme").stderr
    assert shell.json("cancel", "--tenant", "acme", "--yes") == {"cancelled": 3}


@pytest.mark.parametrize("selected_by", ["id", "filter"])
def test_cancel_stores_its_reason(shell: Shell, client: Client, selected_by: str) -> None:
    """Whoever looks at the task later learns why it did not run."""
    handle = client.tasks.enqueue("echo", queue="mail")
    selection = [handle.id] if selected_by == "id" else ["--queue", "mail", "--yes"]

    shell.line("cancel", *selection, "--reason", "wrong address")

    assert "wrong address" in shell("show", handle.id).stdout


def test_cancel_by_state_leaves_the_other_states(shell: Shell, client: Client) -> None:
    """The count that is confirmed is the number that is cancelled."""
    client.tasks.enqueue("echo", delay=3600)
    ready = client.tasks.enqueue("echo")

    assert shell.line("cancel", "--state", "scheduled", "--dry-run") == "would cancel 1 task"
    assert shell.json("cancel", "--state", "scheduled", "--yes") == {"cancelled": 1}
    assert ready.describe().state == "ready"


def test_dead_letters_are_selected_by_group(shell: Shell, dead_letter: DeadLetter) -> None:
    """The list of groups has the key that the other commands take."""
    dead_letter(), dead_letter()
    command = ("dead-letter",)
    (group,) = shell.json(*command, "list", "--group-by-error")

    assert group["key"] in shell(*command, "list", "--group-by-error").stdout
    assert shell.json(*command, "purge", "--error", "no such text", "--dry-run")["count"] == 0
    assert shell.json(*command, "requeue", "--group", group["key"]) == {"requeued": 2}


def test_a_list_says_how_to_get_its_next_page(shell: Shell, client: Client) -> None:
    """That also works with a duration, which means another time in the next command."""
    ids = [one.id for one in client.tasks.enqueue_many([("echo", {})] * 3)]
    command = ("list", "--since", "1h", "--limit", "2", "--json")
    first = shell(*command)
    second = shell(*command, *first.stderr.partition("add: ")[2].split())

    assert [one["id"] for one in json.loads(first.stdout) + json.loads(second.stdout)] == ids[::-1]
    assert second.stderr == ""


@pytest.mark.integration
@pytest.mark.parametrize("command", ["cancel --tenant", "dead-letter purge --group"])
def test_an_empty_filter_is_refused(
    shell: Shell, client: Client, dead_letter: DeadLetter, stored: Stored, command: str
) -> None:
    """A variable of the shell that is not set must not widen the selection."""
    dead_letter(), client.tasks.enqueue("echo")
    before = stored()

    result = shell(*command.split(), "", "--queue", "default", "--yes")

    assert (result.exit_code, stored()) == (2, before)
    assert "is empty" in result.stderr


@pytest.mark.integration
@pytest.mark.parametrize("command", ["cancel", "dead-letter purge"])
def test_what_arrives_during_the_question_stays(
    client: Client, url: str, dead_letter: DeadLetter, command: str
) -> None:
    """The user has agreed to one task."""
    words = [sys.executable, "-m", "coordq", *command.split(), "-q", "default", "--url", url]
    dead_letter(), client.tasks.enqueue("echo")
    keyboard, terminal = os.openpty()
    pipe = subprocess.PIPE
    with subprocess.Popen(words, stdin=terminal, stdout=pipe, stderr=pipe, text=True) as process:
        assert process.stderr
        process.stderr.read(1)  # the question
        failed, ready = dead_letter(), client.tasks.enqueue("echo").id
        os.write(keyboard, b"y\n")
        process.communicate(timeout=60)
    os.close(keyboard)
    os.close(terminal)

    assert process.returncode == 0
    assert [client.tasks.get(one).state for one in (failed, ready)] == ["failed", "ready"]
    assert client.dead_letters.count() + client.tasks.count(state="ready").count == 3


def test_a_queue_shows_its_settings(shell: Shell, client: Client) -> None:
    """They explain why a queue refuses tasks or starts none."""
    client.queues.set("mail", strict_priority=True, max_backlog=5, max_bytes=2048)
    client.queues.pause("mail")

    shown = shell("queue", "show", "mail").stdout

    assert "\tpaused, strict, max 5 tasks, max 2.0 KiB\n" in shell("queue", "list").stdout
    assert "paused\tyes\npriorities\tstrict\n" in shown
    assert "max bytes\t2.0 KiB\n" in shown


@pytest.mark.parametrize(
    ("setting", "shown"),
    [
        ("--max-backlog=10", "max backlog\t10\nresume at\t8\nmax bytes\tnone\n"),
        ("--max-bytes=2KiB", "max backlog\tnone\nresume at\tnone\nmax bytes\t2.0 KiB\n"),
    ],
)
def test_each_bound_of_a_queue_is_shown_alone(shell: Shell, setting: str, shown: str) -> None:
    """Most queues have only one of them."""
    assert shown in shell("queue", "set", "mail", setting).stdout


def test_the_retention_of_large_values_can_be_read(shell: Shell) -> None:
    """An operator must be able to look at the setting without changing it."""
    assert "deleted soon after" in shell.line("queue", "blob-retention", "0")
    shell.line("queue", "blob-retention", "2h")
    assert "deleted 2h after" in shell.line("queue", "blob-retention")


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("--dry-run", "--dry-run needs --from"),
        ("--current-options", "--current-options is for tasks"),
        ("--budget 5", "not a task"),
    ],
)
def test_a_retry_of_a_flow_ignores_no_option(
    shell: Shell, client: Client, options: str, words: str
) -> None:
    """An ignored `--dry-run` would really run the flow again."""
    flow = Flow("f")
    flow.task("job")
    handle = client.flows.run(flow)
    client.flows.cancel(handle.id)

    assert words in shell("retry", handle.id, *options.split()).stderr
    assert handle.describe().state == "cancelled"


def test_an_unknown_id_is_not_taken_for_a_flow(shell: Shell) -> None:
    """A mistyped id should be reported as not found, and not as a wrong option."""
    assert shell("retry", "0" * 22, "--current-options").exit_code == 3
