"""Tests of `coordq schedule`."""

from __future__ import annotations

import json
import shlex
from datetime import datetime
from typing import Any

import pytest

from coordq import Client
from coordq.work.schedules.model import make_schedule
from tests.fixtures.commands import Shell, end


def test_add_passes_all_options(shell: Shell, client: Client) -> None:
    """Each option reaches the schedule."""
    words = shlex.split(
        'add sweep clean age=5 --cron "0 9 * * mon-fri" --tz Europe/Berlin --overlap queue '
        "--missed all --start 2030-07-01T09:00 --end 2031-07-01T09:00+00:00 --jitter 5s "
        "--queue slow --priority low --backoff 1s,5m --timeout 30s --capability a"
    )

    said = shell.line("schedule", *words, "--paused")

    assert said == "schedule sweep is added; it is paused"
    made = client.schedules.get("sweep").schedule
    assert made == make_schedule(
        "sweep",
        "clean",
        {"age": 5},
        cron="0 9 * * mon-fri",
        tz="Europe/Berlin",
        overlap="queue",
        missed="all",
        start=datetime.fromisoformat("2030-07-01T09:00+02:00"),
        end=datetime.fromisoformat("2031-07-01T09:00+00:00"),
        jitter=5,
        options={
            "headers": {"coordq-other-readings": '{"age":{}}'},
            "queue": "slow",
            "priority": "low",
            "backoff": "s:1000,300000:n",
            "timeout": 30,
            "capabilities": ["a"],
        },
    )


def test_add_prints_the_change(shell: Shell) -> None:
    """Added, unchanged or replaced; a different schedule is refused."""
    add = ("schedule", "add", "sweep", "clean", "--every")

    assert shell.line(*add, "5m").startswith("schedule sweep is added; next run at 20")
    assert shell.line(*add, "300s").startswith("schedule sweep is unchanged; next run at 20")
    refused = shell(*add, "10m")
    assert (refused.exit_code, refused.stdout) == (5, "")
    assert "it differs in every. Replace it" in refused.stderr
    assert shell.json(*add, "10m", "--replace")["change"] == "replaced"


def test_list(shell: Shell, client: Client) -> None:
    """It describes the times in words."""
    client.schedules.add("b", "clean", every=300)
    client.schedules.add("a", "digest", cron="0 9 * * mon-fri", tz="Europe/Berlin", paused=True)
    client.schedules.trigger("b")

    rows = [line.split("\t") for line in shell("schedule", "list").stdout.splitlines()]

    assert rows[0] == ["schedule", "task", "when", "next", "last", "runs", "skipped", "state"]
    assert rows[1][:4] == [
        "a",
        "digest",
        "At 09:00 on Monday through Friday, Europe/Berlin",
        "-",
    ]
    assert (rows[1][-1], rows[2][2], rows[2][5:]) == ("paused", "every 5m", ["1", "0", "active"])
    assert [one["name"] for one in shell.json("schedule", "list")] == ["a", "b"]


def test_show_has_next_and_last_runs(shell: Shell, client: Client) -> None:
    """The tasks also name their schedule."""
    client.schedules.add("s", "clean", {"n": 1}, cron="0 9 * * *", tz="Europe/Berlin", jitter=60)
    first, second = (client.schedules.trigger("s").id for _ in range(2))
    end(client, first, "succeeded")
    end(client, second, "failed", "it broke")

    said = shell("schedule", "show", "s").stdout
    facts = shell.json("schedule", "show", "s")

    assert said.count("\nnext\t20") == 5
    assert "\njitter\t1m\n" in said
    assert f"\n{second}\tby hand\t" in said
    assert [(run["id"], run["state"]) for run in facts["runs"]] == [
        (second, "failed"),
        (first, "succeeded"),
    ]
    assert len(facts["next_runs"]) == 5
    assert "schedule\ts, triggered by hand\n" in shell("show", first).stdout
    assert shell.json("show", first)["schedule"] == "s"


def test_pause_resume_trigger_and_delete(shell: Shell, client: Client) -> None:
    """A paused schedule can be triggered."""
    client.schedules.add("s", "clean", every=60)

    assert shell.line("schedule", "pause", "s") == "schedule s is paused"
    task_id = shell.line("schedule", "trigger", "s")
    assert client.tasks.get(task_id).name == "clean"
    assert shell.line("schedule", "resume", "s").startswith("schedule s is resumed; next run at 20")
    assert shell.json("schedule", "trigger", "s")["schedule"] == "s"
    assert shell.line("schedule", "delete", "s") == "schedule s is deleted"
    assert shell("schedule", "list").stdout.count("\n") == 1


def test_paused_schedule_shows_its_next_runs(shell: Shell, client: Client) -> None:
    """They apply if it is resumed."""
    client.schedules.add("s", "clean", every=60, paused=True)

    assert shell("schedule", "show", "s").stdout.count("\nnext, if resumed\t20") == 5


@pytest.mark.parametrize("verb", ["show", "pause", "resume", "trigger", "delete"])
def test_unknown_schedule(shell: Shell, client: Client, verb: str) -> None:
    """The error lists the existing ones."""
    client.schedules.add("sweep", "clean", every=60)

    result = shell("schedule", verb, "swep")

    assert result.exit_code == 3
    assert "There is no schedule 'swep'; there are: sweep." in result.stderr


@pytest.mark.integration
@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        ("a b", "invalid-schedule", "every= or cron="),
        ("a b --every 5m --cron @daily", "invalid-schedule", "exclude each other"),
        ("a b --every 0.2s", "invalid-schedule", "from 1 to"),
        ("a b --every often", "usage", "'often' is not a duration"),
        ("a b --cron @noon", "invalid-schedule", "@daily"),
        ("a b --cron @daily --tz Berlin", "invalid-schedule", "'Europe/Berlin'"),
        ("a b --every 5m --overlap sometimes", "invalid-schedule", "skip, queue, cancel-oldest"),
        ("a b --every 5m --start tomorrow", "usage", "'tomorrow' is not a time"),
        ("a b --every 5m --on-full shed", "invalid-schedule", "wait, reject or force"),
        ("a b --every 5m --end 2020-01-01", "invalid-schedule", "would never run"),
        ("a b x --every 5m", "invalid-arguments", "write key=value"),
        ("a b --every 5m --delay 3s", "usage", "No such option"),
        ("a! b --every 5m", "invalid-name", "schedule name 'a!'"),
    ],
)
def test_bad_input_is_refused(shell: Shell, words: str, code: str, said: str) -> None:
    """Nothing is stored."""
    result = shell("schedule", "add", *words.split(), "--json")

    assert result.exit_code == 2
    error: dict[str, Any] = json.loads(result.stderr)["error"]
    assert error["code"] == code
    assert said in error["message"]
    assert shell.json("schedule", "list") == []


def test_unreadable_schedule_is_listed_and_deleted(shell: Shell, client: Client) -> None:
    """The others are listed, too."""
    client.schedules.add("fine", "clean", every=60)
    client.schedules.add("odd", "clean", every=60)
    key = f"cq:{{{client.namespace}.0}}:schedule:odd"
    client.engine.execute(0, "HSET", key, "what", "\x1b[31mjunk")

    assert [one["state"] for one in shell.json("schedule", "list")] == ["active", "unreadable"]
    assert "\x1b" not in shell("schedule", "list").stdout
    shown = shell("schedule", "show", "odd")
    assert (shown.exit_code, "coordq schedule delete odd" in shown.stderr) == (1, True)
    assert shell.line("schedule", "delete", "odd") == "schedule odd is deleted"


@pytest.mark.parametrize(
    ("every", "words"),
    [
        (1.5, "every 1.5s"),
        (10, "every 10s"),
        (90, "every 1m30s"),
        (300, "every 5m"),
        (3600, "every 1h"),
        (6000, "every 1h40m"),
        (86_400, "every 1d"),
    ],
)
def test_intervals(every: float, words: str) -> None:
    """Without unnecessary zeros."""
    assert make_schedule("s", "job", every=every).describe() == words


def test_show_has_the_options_of_the_task(shell: Shell) -> None:
    """An operator can see which queue the tasks will go to before the first one is due."""
    shell("schedule", "add", "s", "job", "--every", "1h", "--queue", "mail")
    assert '\noptions\t{"queue":"mail"}\n' in shell("schedule", "show", "s").stdout
