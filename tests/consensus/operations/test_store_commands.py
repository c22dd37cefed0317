"""The commands that use and change a store."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import coordq
from benchmarks.coordination.voter_cluster import VoterCluster
from tests.interfaces.conftest import Shell
from tests.interfaces.test_cli_advise import parse

pytestmark = pytest.mark.integration

GUIDE = Path(coordq.__file__).parent / "engine/consensus/README.md"
Run = Callable[..., Any]


@pytest.fixture
def run(shell: Shell, store_url: str) -> Run:
    """Runs a line after `coordq consensus`, checks its exit code, and returns its output."""

    def run_line(line: str, code: int = 0, **options: Any) -> str:
        result = shell("consensus", "--consensus", store_url, *shlex.split(line), **options)
        assert result.exit_code == code, result.stderr
        return result.stdout.rstrip("\n")

    return run_line


def test_keys_have_versions_and_exit_codes(run: Run) -> None:
    """A script can tell a missing key from a lost race."""
    run("get model", 3)
    assert run("set model v7 --if-version 0") == "model has version 1"
    run("set model v8 --if-version 0", 5)
    assert run("get model") == "v7"
    assert 'model\t1\t"v7"' in run("list mod")
    run("delete model --if-version 9", 5)
    run("delete model")
    run("delete model", 3)
    assert run("watch model -n 1") == "2 (missing)"
    assert json.loads(run("status --json --timeout 60"))["has_majority"]


def test_commands_and_client_see_the_same(run: Run, store_url: str, namespace: str) -> None:
    """Values keep their types, and a group has its own keys and leaders."""
    run("set a - --group eu/west", input='{"n": 1}\n')
    run("set b 1.10 --text --group eu/west")
    with coordq.connect_consensus(store_url, namespace=namespace) as store:
        group = store.group("eu").group("west")
        assert [entry.value for entry in group.list()] == [{"n": 1}, "1.10"]
        with group.lead("planner", holder="ann", lease=60) as term:
            assert f"holder\tann\nepoch\t{term.epoch}" in run("leader planner --group eu/west")
            run("leader planner", 3)
        with ThreadPoolExecutor(1) as thread:
            thread.submit(group.set, "a", 2)
            assert json.loads(run("watch a --after 1 -n 1 --group eu/west --json"))["value"] == 2
    assert run("list --json") == "[]"


def test_a_log_is_appended_read_and_trimmed(run: Run) -> None:
    """Indexes stay the same after a trim."""
    assert json.loads(run("log append releases a 2 --json"))["last_index"] == 2
    run("log append releases c --if-last-index 1", 5)
    assert run("log read releases") == '1 "a"\n2 2'
    run("log trim releases --through 1 --yes")
    assert json.loads(run("log read releases -f -n 1 --json")) == {"index": 2, "value": 2}


def test_the_commands_of_the_guide_work(run: Run) -> None:
    """Those for data are run; those that name machines are parsed."""
    lines = re.findall(r"^coordq consensus ([^#\n]+)", GUIDE.read_text(), re.MULTILINE)

    assert len(lines) > 10
    for line in lines:
        parse(["consensus", *shlex.split(line)])
        if line.startswith(("set", "get", "list", "log", "delete")):
            run(line)


def test_only_a_majority_changes_the_voters(shell: Shell) -> None:
    """Without one, commands exit with 4, and only stale reads work."""
    with VoterCluster() as cluster:
        shell.environment["COORDQ_CONSENSUS"] = cluster.url
        shell.json("consensus", "set", "model", "v7")
        assert shell.json("consensus", "add", cluster.start_spare())["quorum"] == 3
        cluster.kill(0)
        assert shell.json("consensus", "remove", cluster.addresses[0], "--yes")["quorum"] == 2
        again = shell("consensus", "remove", cluster.addresses[0], "--yes")
        assert "start processes with COORDQ_CONSENSUS='quorum://" in again.stderr
        cluster.kill(2)
        cluster.kill(3)

        assert shell.line("consensus", "get", "model", "--stale") == "v7"
        for line in ("status", "get model", "set model v8", f"remove {cluster.addresses[3]} --yes"):
            assert shell("consensus", *line.split(), "--timeout", "0.2").exit_code == 4


@pytest.mark.parametrize(
    ("line", "code", "says"),
    [
        ("up --bind 0.0.0.0", "invalid-setting", "COORDQ_CONSENSUS_PASSWORD"),
        ("up --bind [::]:7379", "invalid-setting", "needs a password"),
        ("up --bind localhost:70000", "invalid-url", "1 to 65535"),
        ("up --consensus quorum://ann:hunter2@a,b,c", "invalid-url", "no named users"),
        ("up --consensus quorum+tls://a,b,c", "invalid-url", "ssl_certfile"),
        ("up --data-dir /dev/null/voter", "voter-failed", "cannot start"),
        ("dev --port 65535", "usage", "--port"),
        ("init --consensus etcd://ann:hunter2@a", "invalid-url", "etcd's own tools"),
        ("init --consensus quorum://a,b", "invalid-option", "3"),
        ("status --consensus redis://:hunter2@a", "invalid-url", "quorum://"),
        ("status --timeout soon", "usage", "not a duration"),
        ("get a --timeout 0", "invalid-time", "more than 0"),
        ("get a --group eu//west", "invalid-name", "group"),
        ("set a {oops}", "invalid-value", "--text"),
        ("set a 1 --if-version -1", "invalid-option", "if_version"),
        ("add :hunter2@a", "invalid-url", "HOST:PORT"),
        ("remove a", "usage", "--yes"),
        ("log append releases", "usage", "VALUES"),
        ("log trim releases --through 1", "usage", "--yes"),
        ("stauts", "usage", "'status'"),
    ],
)
def test_bad_input_is_refused(shell: Shell, line: str, code: str, says: str) -> None:
    """No voter is needed for that, and no password is shown."""
    result = shell("consensus", *line.split(), "--json", COORDQ_CONSENSUS="quorum://127.0.0.1:1")

    error = json.loads(result.stderr)["error"]
    assert error["code"] == code
    assert says in error["message"]
    assert "hunter2" not in result.stderr


def test_a_missing_store_names_the_command_that_starts_one(shell: Shell) -> None:
    """It is the first error that a newcomer meets."""
    result = shell("consensus", "status")

    assert result.exit_code == 2
    assert "coordq consensus dev" in result.stderr
