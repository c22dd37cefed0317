"""Tests of `coordq enqueue` and `coordq result`."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from coordq import Client
from coordq.base.durations import parse_duration
from coordq.base.ids import is_id, new_id
from coordq.errors import InvalidArguments
from coordq.interfaces.cli.task_arguments import parse_value, read_arguments
from tests.fixtures.commands import Shell, end
from tests.waiting import wait_until

Stored = Callable[[], dict[bytes, bytes]]


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("hi", "hi"),
        ("3", 3),
        ("-1.5", -1.5),
        ("0.00001", 1e-5),
        ("-1.5e3", "-1.5e3"),
        ("true", True),
        ("null", None),
        ("nope", "nope"),
        ("007", "007"),
        ("1.2.3", "1.2.3"),
        ('"3"', "3"),
        ("[1, 2]", [1, 2]),
        ('{"a": {"b": 1}}', {"a": {"b": 1}}),
        ("{not json", "{not json"),
        ("NaN", "NaN"),
        ("[" * 100_000, "[" * 100_000),
        ("9" * 5000, "9" * 5000),
        ("", ""),
        ("https://x.org/?a=b&c:=d", "https://x.org/?a=b&c:=d"),
        ("2026-01-31", "2026-01-31"),
    ],
)
def test_values_are_parsed_if_they_are_json(text: str, value: Any) -> None:
    """All other values stay text."""
    assert parse_value(text) == value


def test_pairs_with_json_and_files(tmp_path: Path) -> None:
    """`:=` needs JSON, `@` reads a file."""
    (tmp_path / "page").write_text("7\n")
    pairs = ["a:=7", 'b:="7"', f"c=@{tmp_path}/page", f"d:=@{tmp_path}/page", "e=x=y"]

    assert read_arguments(pairs, None, {})[0] == {"a": 7, "b": "7", "c": "7\n", "d": 7, "e": "x=y"}


def test_pairs_override_args() -> None:
    """So `--args` can hold the common arguments."""
    assert read_arguments(["depth=2"], '{"url": "x", "depth": 1}', {})[0] == {
        "url": "x",
        "depth": 2,
    }


def test_duplicate_arguments_are_refused() -> None:
    """One of the values would be lost."""
    with pytest.raises(InvalidArguments, match="twice"):
        read_arguments(["a=1", "a=2"], None, {})


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("90", 90),
        ("90s", 90),
        ("5m", 300),
        ("2h", 7200),
        ("1d", 86400),
        ("1h30m", 5400),
        ("250ms", 0.25),
        ("1.5", 1.5),
        ("1w", 604800),
    ],
)
def test_durations(text: str, seconds: float) -> None:
    """The default unit is seconds."""
    assert parse_duration(text) == seconds


@pytest.mark.parametrize("text", ["", "5 minutes", "-5", "m", "1h30", "1_000", "٣s", "1e3", "inf"])
def test_invalid_durations(text: str) -> None:
    """A guess could be wrong by a factor of sixty."""
    assert parse_duration(text) is None


def test_enqueue_prints_the_id(shell: Shell, client: Client) -> None:
    """So `id=$(coordq enqueue ...)` works."""
    task_id = shell.line("enqueue", "echo", "text=hi", "n=3")

    assert is_id(task_id)
    assert client.tasks.get(task_id).args == {"text": "hi", "n": 3}


def test_every_option_reaches_the_task(shell: Shell, client: Client) -> None:
    """No option is ignored."""
    task_id = new_id()
    words = "--queue mail --priority high --delay 5m --max-attempts 7 --backoff 1s,1m --timeout 30"
    words += " --expires 1h --total-timeout 1d --result-ttl 2h --role reader --capability http"
    words += f" --capability gpu --header trace=abc --unique k --unique-for 1h --id {task_id}"
    shell.line("enqueue", "echo", *words.split())

    task = client.tasks.get(task_id)
    spec = task.spec
    assert (task.queue, task.priority, task.max_attempts) == ("mail", "high", 7)
    assert (spec.timeout_ms, spec.expires_ms, spec.total_timeout_ms) == (
        30_000,
        3_600_000,
        86_400_000,
    )
    assert (spec.result_ttl, spec.unique_ms) == (7200, 3_600_000)
    assert (spec.role, spec.capabilities) == ("reader", ("gpu", "http"))
    assert spec.headers == {"trace": "abc"}
    assert spec.backoff is not None
    assert spec.backoff.delays == (1.0, 60.0)
    assert task.due_in_ms is not None
    assert task.due_in_ms > 200_000


@pytest.mark.parametrize("moment", ["2036-01-31T18:00:00+01:00", "2036-01-31 18:00", "2085000000"])
def test_enqueue_for_a_time(shell: Shell, moment: str) -> None:
    """ISO format with or without a time zone, or seconds since 1970."""
    task_id = shell.line("enqueue", "echo", "--at", moment)

    assert shell.json("show", task_id)["state"] == "scheduled"


def test_unique_key_returns_the_existing_task(shell: Shell) -> None:
    """A script that runs again gets the id of the first task."""
    first = shell.line("enqueue", "echo", "--unique", "k")
    second = shell("enqueue", "echo", "--unique", "k")

    assert second.stdout.strip() == first
    assert "exists already" in second.stderr


def test_wait_prints_the_result(shell: Shell, client: Client) -> None:
    """Text is printed without quotes, so that it can be piped."""
    worker = threading.Thread(target=end_next_task, args=(client, "succeeded", "hi"))
    worker.start()
    result = shell("enqueue", "echo", "text=hi", "--wait", "--wait-timeout", "60s")
    worker.join()

    assert (result.exit_code, result.stdout) == (0, "hi\n")


def test_wait_for_a_failed_task(shell: Shell, client: Client) -> None:
    """The exit code is 1."""
    worker = threading.Thread(target=end_next_task, args=(client, "failed", "no such host"))
    worker.start()
    result = shell("enqueue", "crawl", "--wait", "--max-attempts", "1", "--json")
    worker.join()

    error = json.loads(result.stderr)["error"]
    assert result.exit_code == 1
    assert error["code"] == "task-failed"
    assert "no such host" in error["message"]


def end_next_task(client: Client, kind: str, value: str) -> None:
    """End the next ready task."""
    (task,) = wait_until(lambda: client.tasks.list(state="ready"))
    end(client, task.id, kind, value)


def test_results_cannot_control_the_terminal(shell: Shell, client: Client) -> None:
    """Escape sequences are printed as text."""
    handle = client.tasks.enqueue("echo", {})
    end(client, handle.id, "succeeded", "\x1b[31mred\u202e")

    assert shell("result", handle.id).stdout == "\\x1b[31mred\\u202e\n"
    assert "\x1b" not in shell("result", handle.id, "--json").stdout


def lines(amount: int) -> str:
    """A file with valid lines."""
    return "".join(json.dumps({"text": f"n{at}"}) + "\n" for at in range(amount))


@pytest.mark.integration
def test_enqueue_a_file(shell: Shell, client: Client, tmp_path: Path) -> None:
    """1,234 lines are two full batches and a rest."""
    (tmp_path / "f.jsonl").write_text(lines(1234))
    done = shell.json("enqueue", "echo", "--file", str(tmp_path / "f.jsonl"), "--queue", "bulk")

    assert done == {"enqueued": 1234, "existing": 0, "invalid": []}
    assert client.queues.get("bulk").ready == 1234


def test_enqueue_from_stdin(shell: Shell, client: Client) -> None:
    """Each line has its own task name and options."""
    told = [
        {"name": "echo", "args": {"text": "a"}},
        {"name": "crawl", "options": {"priority": "low", "delay": "5m", "backoff": "1s,2s"}},
    ]
    result = shell("enqueue", "--file", "-", input="\n\n".join(map(json.dumps, told)))

    assert result.exit_code == 0
    assert "enqueued 2 tasks" in result.stdout
    tasks = {task.name: task for task in client.tasks.list()}
    assert tasks["crawl"].state == "scheduled"
    assert tasks["crawl"].priority == "low"


BAD = '{"text": 1}\n{oops\n\n[1]\n"x"\n{"n": NaN}\n{"deep": %s}\n{"ok": 2}\n' % (
    "[" * 200 + "]" * 200
)


def test_invalid_lines_stop_the_command(shell: Shell, stored: Stored) -> None:
    """Nothing is enqueued."""
    before = stored()
    result = shell("enqueue", "echo", "--file", "-", input=BAD)

    assert result.exit_code == 2
    assert [line.split(":")[0] for line in result.stderr.splitlines()[:-1]] == [
        "line 2",
        "line 4",
        "line 5",
        "line 6",
        "line 7",
    ]
    assert "5 of 7 lines are invalid; nothing was enqueued" in result.stderr
    assert stored() == before


@pytest.mark.integration
@pytest.mark.parametrize(
    ("command", "lines", "advice"),
    [
        ("enqueue echo --text hi", "", "write text=VALUE"),
        ("enqueue echo --wiat", "", "--wait"),
        ("enqueue --file -", '{"text": "hi"}', "coordq enqueue NAME --file"),
        ("enqueue echo --file -", "{}\n{oops", "line 2: it is not JSON at column 2: "),
        ("enqueue echo --file -", "{oops", "1 of 1 line is invalid"),
        ("enqueue echo --file -", "[{}, {}]", "is a JSON array"),
        ("enqueue echo --file - --skip-invalid", "[\n{},\n{}\n]", "is a JSON array"),
        ("retry --all", "", "coordq dead-letter requeue"),
        ("retry --name echo", "", "coordq dead-letter requeue"),
    ],
)
def test_common_mistakes_get_advice(
    shell: Shell, stored: Stored, command: str, lines: str, advice: str
) -> None:
    """Nothing is enqueued, not even the last item of an array, which is a valid line."""
    before = stored()
    result = shell(*command.split(), input=lines)

    assert result.exit_code == 2
    assert advice in result.stderr
    assert stored() == before


def test_invalid_lines_are_skipped(shell: Shell, client: Client) -> None:
    """With --skip-invalid."""
    result = shell("enqueue", "echo", "--file", "-", "--skip-invalid", input=BAD)

    assert result.exit_code == 0
    assert client.queues.get("default").ready == 2


@pytest.mark.integration
@pytest.mark.parametrize(
    "line",
    [
        '{"nmae": "echo"}',
        '{"args": {}}',
        '{"name": "a b"}',
        '{"name": "echo", "args": [1]}',
        '{"name": "echo", "options": {"delay": "soon"}}',
        '{"name": "echo", "options": {"qeue": "x"}}',
        '{"name": "echo", "options": {"max_attempts": true}}',
        '{"name": "echo", "options": 3}',
        '{"name": 5}',
        "{ \x00",
    ],
)
def test_errors_have_line_numbers(shell: Shell, stored: Stored, line: str) -> None:
    """All lines are checked before the first task is enqueued."""
    before = stored()
    result = shell("enqueue", "--file", "-", "--json", input=line.encode("latin-1"))

    error = json.loads(result.stderr)["error"]
    assert result.exit_code == 2
    assert [bad["line"] for bad in error["invalid"]] == [1]
    assert stored() == before


@pytest.mark.parametrize("option", ["--args {}", "--wait", "--wait-timeout 1s", f"--id {'0' * 22}"])
def test_a_file_takes_no_option_of_a_single_task(shell: Shell, option: str) -> None:
    """Ignoring `--wait` or `--id` would let a script believe that it had taken effect."""
    result = shell("enqueue", "job", "--file", "-", *option.split(), input="{}\n")
    assert "--file cannot be combined" in result.stderr


@pytest.mark.parametrize(("invalid", "has_more"), [(20, False), (21, True)])
def test_only_the_first_invalid_lines_are_shown(
    shell: Shell, invalid: int, *, has_more: bool
) -> None:
    """A large file in the wrong format would otherwise flood the terminal."""
    errors = shell("enqueue", "job", "--file", "-", input="[]\n" * invalid).stderr
    assert (errors.count("not a JSON object"), "... and" in errors) == (20, has_more)


def test_lines_have_their_own_options_and_duplicates_are_counted(
    shell: Shell, client: Client
) -> None:
    """Whoever loads a file needs to know that it made fewer tasks than it has lines."""
    line = '{"name": "job", "options": {"unique": "one", "capabilities": ["gpu"]}}\n'
    assert "1 existed already" in shell("enqueue", "--file", "-", input=line * 2).stdout
    assert [task.spec.capabilities for task in client.tasks.list()] == [("gpu",)]


def test_an_argument_may_come_from_stdin_or_look_like_a_huge_number(
    shell: Shell, client: Client
) -> None:
    """A hash like 1e999 would otherwise be read as infinity."""
    task_id = shell("enqueue", "job", "text=@-", "commit=1e999", input="hello").stdout.strip()
    assert client.tasks.get(task_id).args == {"text": "hello", "commit": "1e999"}


def test_an_agent_reports_a_total_and_reads_its_result_from_stdin(
    shell: Shell, client: Client
) -> None:
    """An agent in a shell can report progress, and return more than fits on a command line."""
    handle = client.tasks.enqueue("job")
    token = shell.json("task", "claim", "job", "--me", "hand")["token"]

    shell.line("task", "beat", token, "--total", "4")
    assert (client.tasks.progress(handle.id) or {})["total"] == 4
    assert shell("task", "finish", token, "--result", "@-", input="[1]").exit_code == 0
    assert handle.result(60) == [1]


def test_an_agent_releases_a_task_for_later(shell: Shell, client: Client) -> None:
    """Without the delay, it would claim the task that it cannot do yet again at once."""
    task_id = client.tasks.enqueue("job").id
    token = shell.json("task", "claim", "job", "--me", "hand")["token"]
    shell.line("task", "finish", token, "--release", "--delay", "1h")
    assert client.tasks.get(task_id).state == "scheduled"
