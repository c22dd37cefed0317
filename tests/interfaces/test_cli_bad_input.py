"""Tests that invalid input gives an error with a code, and changes nothing."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import click
import pytest

from coordq import Client
from coordq.errors import InvalidSetting
from coordq.interfaces.cli.errors import report, wants_json
from coordq.interfaces.cli.http_options import access_rules
from coordq.interfaces.cli.shared_options import worker_targets
from coordq.interfaces.policy.tokens import MIN_TOKEN_LENGTH
from tests.fixtures.commands import Shell
from tests.servers import Server

Stored = Callable[[], dict[bytes, bytes]]
NOBODY = "0" * 22

BAD: dict[str, tuple[list[str], int, str, str]] = {
    "a task name with a space": (["enqueue", "a b"], 2, "invalid-name", "task name 'a b'"),
    "an empty task name": (["enqueue", ""], 2, "invalid-name", "task name ''"),
    "a task name in another alphabet": (["enqueue", "héllo"], 2, "invalid-name", "héllo"),
    "a task name of 101 characters": (["enqueue", "x" * 101], 2, "invalid-name", "1 to 100"),
    "a queue with a newline": (["enqueue", "e", "-q", "a\nb"], 2, "invalid-name", "queue name"),
    "a role with a plus": (["enqueue", "e", "--role", "a+b"], 2, "invalid-name", "role name"),
    "no task name": (["enqueue"], 2, "usage", "which task"),
    "no equals sign": (["enqueue", "e", "text"], 2, "invalid-arguments", "key=value"),
    "no key": (["enqueue", "e", "=1"], 2, "invalid-arguments", "has no name before"),
    "a key twice": (["enqueue", "e", "a=1", "a=2"], 2, "invalid-arguments", "given twice"),
    "forced JSON that is none": (["enqueue", "e", "a:={"], 2, "invalid-arguments", "JSON"),
    "forced NaN": (["enqueue", "e", "a:=NaN"], 2, "invalid-arguments", "NaN"),
    "a number out of range": (["enqueue", "e", "a:=1e999"], 2, "invalid-arguments", "JSON"),
    "an integer of 5,000 digits": (
        ["enqueue", "e", "a:=" + "9" * 5000],
        2,
        "invalid-arguments",
        "a",
    ),
    "JSON nested 200 deep": (
        ["enqueue", "e", "a=" + "[" * 200 + "]" * 200],
        2,
        "invalid-arguments",
        "deep",
    ),
    "JSON nested 90,000 deep": (
        ["enqueue", "e", "a:=" + "[" * 90_000],
        2,
        "invalid-arguments",
        "deep",
    ),
    "a file that is not there": (
        ["enqueue", "e", "a=@/no/where"],
        2,
        "invalid-arguments",
        "No such",
    ),
    "--args that is an array": (["enqueue", "e", "--args", "[1]"], 2, "invalid-arguments", "array"),
    "--args that is no JSON": (["enqueue", "e", "--args", "{"], 2, "invalid-arguments", "JSON"),
    "half a surrogate pair": (
        ["enqueue", "e", 'a:="\\ud800"'],
        2,
        "invalid-arguments",
        "surrogate",
    ),
    "a payload over 1 MiB": (
        ["enqueue", "e", "a=" + "x" * 2**20],
        2,
        "payload-too-large",
        "1,048,576",
    ),
    "a negative delay": (["enqueue", "e", "--delay", "-5"], 2, "usage", "not a duration"),
    "a delay in words": (["enqueue", "e", "--delay", "soon"], 2, "usage", "not a duration"),
    "a delay of a century": (["enqueue", "e", "--delay", "36500d"], 2, "invalid-time", "ten years"),
    "a moment that is none": (["enqueue", "e", "--at", "tomorrow"], 2, "usage", "not a time"),
    "delay and at": (["enqueue", "e", "--delay", "1", "--at", "0"], 2, "invalid-option", "twice"),
    "no attempts": (["enqueue", "e", "--max-attempts", "0"], 2, "invalid-option", "max_attempts"),
    "attempts in words": (["enqueue", "e", "--max-attempts", "many"], 2, "usage", "integer"),
    "an unknown priority": (["enqueue", "e", "--priority", "urgent"], 2, "usage", "critical"),
    "an unknown option": (["enqueue", "e", "--qeue", "x"], 2, "usage", "--queue"),
    "a header without a value": (["enqueue", "e", "--header", "x"], 2, "usage", "name=value"),
    "headers of 5,000 characters": (
        ["enqueue", "e", "--header", "a=" + "x" * 5000],
        2,
        "invalid-option",
        "4096",
    ),
    "unique-for without unique": (
        ["enqueue", "e", "--unique-for", "5m"],
        2,
        "invalid-option",
        "unique",
    ),
    "an empty unique key": (["enqueue", "e", "--unique", ""], 2, "invalid-option", "empty"),
    "an id that is none": (["enqueue", "e", "--id", "x"], 2, "invalid-option", "new_id"),
    "an id of another shard": (
        ["enqueue", "e", "--id", "000000000v" + "0" * 12],
        2,
        "invalid-option",
        "shard",
    ),
    "waits that are none": (["enqueue", "e", "--backoff", "1s,x"], 2, "usage", "not a duration"),
    "a file of tasks that is not there": (
        ["enqueue", "--file", "/no/where"],
        2,
        "invalid-input",
        "No such",
    ),
    "a folder as a file": (["enqueue", "--file", "/"], 2, "invalid-input", "directory"),
    "a file and pairs": (["enqueue", "e", "a=1", "--file", "-"], 2, "usage", "cannot be combined"),
    "skip-bad without a file": (["enqueue", "e", "--skip-invalid"], 2, "usage", "--file"),
    "show of what is no id": (["show", "../../etc"], 3, "task-not-found", "22 characters"),
    "show of nobody": (["show", NOBODY], 3, "task-not-found", "never existed"),
    "why of nobody": (["why", NOBODY], 3, "task-not-found", "never existed"),
    "logs of nobody": (["task", "logs", NOBODY], 3, "task-not-found", "never existed"),
    "result of nobody": (["result", NOBODY], 3, "task-not-found", "never existed"),
    "cancel of nobody": (["cancel", NOBODY], 3, "task-not-found", "never existed"),
    "retry of nobody": (["retry", NOBODY], 3, "task-not-found", "could be retried"),
    "cancel without ids": (["cancel"], 2, "usage", "ID"),
    "an unknown state": (["list", "--state", "done"], 2, "usage", "succeeded"),
    "a limit of zero": (["list", "--limit", "0"], 2, "usage", "0"),
    "a queue nobody used": (["queue", "show", "mail"], 3, "queue-not-found", "'mail'"),
    "purge of a queue nobody used": (
        ["queue", "purge", "mail", "--yes"],
        3,
        "queue-not-found",
        "mail",
    ),
    "a limit without a mark": (["queue", "set", "mail"], 2, "usage", "nothing to set"),
    "a negative mark": (["queue", "set", "mail", "--max-backlog", "-1"], 2, "usage", "-1"),
    "low above high": (
        ["queue", "set", "mail", "--max-backlog", "1", "--resume-at", "2"],
        2,
        "invalid-option",
        "above",
    ),
    "a size in words": (["queue", "set", "mail", "--max-bytes", "big"], 2, "usage", "64MB"),
    "pause of a bad name": (["queue", "pause", "a b"], 2, "invalid-name", "queue name"),
    "requeue without a choice": (
        ["dead-letter", "requeue"],
        2,
        "usage",
        "Select dead letters",
    ),
    "requeue of ids and all": (
        ["dead-letter", "requeue", NOBODY, "--all"],
        2,
        "usage",
        "either ids, or",
    ),
    "an unknown kind of event": (["task", "events", "--kind", "exploded"], 2, "usage", "crashed"),
    "drain of nobody": (["fleet", "workers", "drain", "web-9"], 3, "worker-not-found", "web-9"),
    "an unknown command": (["dance"], 2, "usage", "no command 'dance'"),
    "a command of Celery": (["revoke"], 2, "usage", "did you mean 'cancel'"),
    "a worker on nothing": (["worker", "/no/such/workers.py"], 1, "", ""),
    "a worker with a lease below its beat": (
        ["worker", "x", "--lease", "1s"],
        2,
        "invalid-option",
        "lease",
    ),
    "a worker with a weight in words": (["worker", "x", "-q", "a:lots"], 2, "usage", "weight"),
    "a worker with no processes": (["worker", "x", "-p", "0"], 2, "invalid-option", "processes"),
    "a namespace in capitals": (["--namespace", "Prod", "list"], 2, "invalid-name", "namespace"),
    "an address of no kind": (["list", "--url", "http://x"], 2, "invalid-url", "redis://"),
    "an address without a server": (
        ["list", "--url", "redis://127.0.0.1:1", "--redis-timeout", "0"],
        4,
        "redis-unreachable",
        "did not answer",
    ),
}


@pytest.mark.integration
@pytest.mark.parametrize("name", [name for name in BAD if not name.startswith("a worker on")])
def test_bad_input_is_refused_and_changes_nothing(shell: Shell, stored: Stored, name: str) -> None:
    """With --json, errors are JSON with the same code and exit code."""
    words, exit_code, code, part = BAD[name]
    before = stored()
    result = shell("--json", *words)

    error = json.loads(result.stderr.splitlines()[-1])["error"]
    assert (result.exit_code, error["code"]) == (exit_code, code)
    assert part in error["message"]
    assert stored() == before


@pytest.mark.parametrize("name", list(BAD)[:3])
def test_errors_are_one_line(shell: Shell, name: str) -> None:
    """The line ends with the code."""
    words, _, code, part = BAD[name]
    (line,) = shell(*words).stderr.splitlines()

    assert line.startswith("coordq: ")
    assert part in line
    assert line.endswith(f"(code: {code})")


@pytest.mark.parametrize("value", ["maybe", "-1", "99999"])
def test_errors_of_variables_name_the_option(shell: Shell, value: str) -> None:
    """The variable may be set far away from the command."""
    result = shell("worker", "x", COORDQ_WORKER_HEALTH_PORT=value)

    assert result.exit_code == 2
    assert "--health-port" in result.stderr


@pytest.mark.integration
def test_arguments_must_be_unicode(shell: Shell, stored: Stored) -> None:
    """A shell can pass any bytes."""
    before = stored()
    command: list[str | bytes] = [sys.executable, "-m", "coordq", "enqueue", "echo", b"a=\xff\xfe"]
    done = subprocess.run(command, env=shell.environment, capture_output=True, check=False)

    assert done.returncode == 2
    assert b"Unicode" in done.stderr
    assert b"Traceback" not in done.stderr
    assert stored() == before


def test_files_for_arguments_must_be_text(shell: Shell, stored: Stored, tmp_path: Path) -> None:
    """JSON cannot contain binary data."""
    (tmp_path / "picture").write_bytes(b"\x89PNG\xff")
    before = stored()
    result = shell("enqueue", "echo", f"a=@{tmp_path}/picture")

    assert result.exit_code == 2
    assert "not UTF-8" in result.stderr
    assert stored() == before


def test_unrecognized_data_is_reported(shell: Shell, client: Client, redis_server: Server) -> None:
    """Other tasks are still listed."""
    handle = client.tasks.enqueue("echo", {})
    redis_server.ask("SET", f"cq:{{{client.namespace}.0}}:t:{handle.id}", b"\x00garbage")
    result = shell("show", handle.id)

    assert result.exit_code == 1
    assert "(code: unrecognized-data)" in result.stderr
    assert shell("list").exit_code == 0


def test_full_redis_is_reported(new_server: Callable[..., Server], namespace: str) -> None:
    """The exit code is 5, so scripts can retry."""
    server = new_server(maxmemory="3mb")
    shell = Shell(server.url, namespace)
    assert shell("enqueue", "echo").exit_code == 0
    server.config(maxmemory="1")
    result = shell("enqueue", "echo")

    assert result.exit_code == 5
    assert "(code: redis-full)" in result.stderr


def test_redis_with_eviction_is_refused(new_server: Callable[..., Server], namespace: str) -> None:
    """It would delete tasks."""
    server = new_server(maxmemory="10mb", maxmemory_policy="allkeys-lru")
    result = Shell(server.url, namespace)("enqueue", "echo")

    assert result.exit_code == 5
    assert "(code: eviction-enabled)" in result.stderr


def test_unexpected_errors_are_one_line(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    """COORDQ_DEBUG adds the traceback."""
    monkeypatch.setattr("coordq.connection.connect", lambda *_a, **_k: 1 / 0)
    result = shell("list")

    assert result.exit_code == 1
    assert "ZeroDivisionError: division by zero. Set COORDQ_DEBUG=1" in result.stderr
    assert len(result.stderr.splitlines()) == 1
    assert "Traceback" in shell("list", COORDQ_DEBUG="1").stderr


@pytest.mark.integration
def test_ctrl_c_is_quiet(shell: Shell, client: Client) -> None:
    """The exit code is 130, as shells expect, and there is no traceback."""
    client.tasks.enqueue("echo", {})
    command = [sys.executable, "-u", "-m", "coordq", "task", "events", "-f"]
    with subprocess.Popen(
        command, env=shell.environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.readline()
        os.kill(process.pid, 2)
        assert process.wait(60) == 130
        assert process.stderr.read().strip() == ""


@pytest.mark.parametrize(
    ("command", "words"),
    [
        ("worker x.py --label =a", "not of the form name=value"),
        ("worker x.py --queues a:²", "must be a whole number"),
        ("worker x.py --queues a:٣", "must be a whole number"),
        ("worker x.py --queues a:123456", "must be a whole number"),
        ("worker x.py --spawner-fds ٣", "not a list of file descriptors"),
        ("fleet scale mail=٣", "not of the form group=number"),
        ("fleet expected-size ٣", "neither a number"),
        ("fleet topology set --file a.yaml --one-way", "cannot be combined"),
        ("metrics --once --path-prefix queue", "begins with a slash"),
        ("bus capacity --max-entries 5", "Give a CHANNEL"),
        ("judges dev x.py", "export COORDQ_JUDGES_FILE"),
    ],
)
def test_a_malformed_option_is_named(shell: Shell, command: str, words: str) -> None:
    """The message must say what to fix, also for odd digits that `str.isdigit` accepts."""
    result = shell(*command.split())
    assert result.exit_code == 2
    assert words in result.stderr


def test_errors_are_json_only_when_that_is_asked_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """After `--`, a `--json` is an argument and not a request."""
    assert not wants_json(["enqueue", "--", "--json"])
    monkeypatch.setenv("COORDQ_JSON", "Yes")
    assert wants_json(["enqueue"])


def test_a_missing_command_is_an_error_in_json_too(shell: Shell) -> None:
    """A script that parses errors cannot read a page of help."""
    assert json.loads(shell("fleet", COORDQ_JSON="1").stderr)["error"]["code"] == "usage"


def test_wrong_usage_has_no_traceback_even_for_debugging(shell: Shell) -> None:
    """The mistake is in the command line, and a traceback would only hide the message."""
    assert "Traceback" not in shell("enqueue", COORDQ_DEBUG="1").stderr


@pytest.mark.parametrize(
    ("error", "code"),
    [(OSError(), "os-error"), (KeyError(), "bug"), (click.UsageError("no"), "usage")],
)
def test_other_errors_have_a_code(
    capsys: pytest.CaptureFixture[str], error: Exception, code: str
) -> None:
    """Scripts branch on the code, also when the error is not one of coordq's own."""
    report(error, as_json=True)
    assert json.loads(capsys.readouterr().err)["error"]["code"] == code


@pytest.mark.parametrize(("cause", "exit_code"), [(EOFError(), 1), (KeyboardInterrupt(), 130)])
def test_only_ctrl_c_exits_as_interrupted(cause: BaseException, exit_code: int) -> None:
    """Click aborts at the end of input too, which a script must not take for a signal."""
    abort = click.Abort()
    abort.__cause__ = cause
    assert report(abort, as_json=False) == exit_code


@pytest.mark.parametrize("token", ["", "short"])
def test_a_weak_token_does_not_open_a_server(monkeypatch: pytest.MonkeyPatch, token: str) -> None:
    """A variable that is empty by mistake must not turn the check off."""
    assert not access_rules(None, ()).tokens
    monkeypatch.setenv("COORDQ_TOKEN", token)
    with pytest.raises(InvalidSetting, match="needs at least"):
        access_rules(None, ())

    monkeypatch.setenv("COORDQ_TOKEN", "x" * MIN_TOKEN_LENGTH)
    assert list(access_rules(None, ()).tokens) == ["x" * MIN_TOKEN_LENGTH]


def test_a_worker_without_targets_looks_for_a_project(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In a usual project, `coordq worker` alone should start or say what is missing."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    (tmp_path / "manage.py").touch()
    with pytest.raises(click.UsageError, match="For Django, use"):
        worker_targets(())

    (tmp_path / "workers").mkdir()
    assert worker_targets(()) == ("./workers",)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "shop.settings")
    assert worker_targets(()) == ("django",)
