"""The commands that use and change a store."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable
from typing import Any

import pytest

import coordq
from tests.coordination.consensus.stores import start_cluster
from tests.fixtures.commands import Shell
from tests.interfaces.test_cli_advise import parse
from tests.pages import read_page

pytestmark = pytest.mark.integration

Run = Callable[..., Any]


@pytest.fixture
def run(shell: Shell, persistent_url: str, store_url: str | None) -> Run:
    """Runs a line after `coordq consensus`, checks its exit code, and returns its output."""
    store = ("--consensus", store_url) if store_url else ("--url", persistent_url)

    def run_line(line: str, code: int = 0, **options: Any) -> str:
        result = shell("consensus", *shlex.split(line), *store, **options)
        assert result.exit_code == code, result.stderr
        return result.stdout.rstrip("\n")

    return run_line


@pytest.mark.quick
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
    assert json.loads(run("status --json --timeout 60"))["has_majority"]


@pytest.mark.quick
def test_commands_and_client_see_the_same(run: Run, store_url: str | None, namespace: str) -> None:
    """Values keep their types, and a group has its own keys and leaders."""
    run("set a - --group eu/west", input='{"n": 1}\n')
    run("set b 1.10 --text --group eu/west")
    with coordq.connect_consensus(store_url, namespace=namespace) as store:
        group = store.group("eu").group("west")
        assert [entry.value for entry in group.list()] == [{"n": 1}, "1.10"]
        with group.lead("planner", holder="ann", lease=60) as term:
            assert f"holder\tann\nepoch\t{term.epoch}" in run("leader planner --group eu/west")
            run("leader planner", 3)
    assert run("list --json") == "[]"


@pytest.mark.quick
def test_a_log_is_read(run: Run, consensus: coordq.ConsensusGroup) -> None:
    """An operator can see what a program has appended."""
    consensus.log("releases").append(["a", 2])

    assert run("log releases") == '1 "a"\n2 2'
    assert json.loads(run("log releases --after 1 --json")) == {"index": 2, "value": 2}


def test_the_commands_of_the_guide_work(run: Run) -> None:
    """Those for data are run; those that name machines are parsed."""
    guides = read_page("coordination/consensus") + read_page("coordination/etcd")
    lines = re.findall(r"^coordq consensus ([^#\n]+)", guides, re.MULTILINE)

    assert len(lines) > 8
    for line in lines:
        parse(["consensus", *shlex.split(line)])
        if line.startswith(("set", "get", "list", "log", "delete")):
            run(line)


def test_only_a_majority_changes_the_voters(shell: Shell) -> None:
    """Without one, commands exit with 4, and only stale reads work."""
    with start_cluster() as cluster:
        shell.environment["COORDQ_CONSENSUS"] = cluster.url
        shell.json("consensus", "set", "model", "v7")
        new = cluster.start_spare()
        assert shell.json("consensus", "replace", cluster.addresses[0], new)["quorum"] == 2
        assert len(shell.json("consensus", "add", new)["voters"]) == 3
        again = shell("consensus", "remove", cluster.addresses[0], "--yes")
        assert "start processes with COORDQ_CONSENSUS='etcd://" in again.stderr
        cluster.kill(2)
        cluster.kill(3)

        assert shell.line("consensus", "get", "model", "--stale") == "v7"
        for line in ("status", "get model", "set model v8", f"remove {cluster.addresses[3]} --yes"):
            assert shell("consensus", *line.split(), "--timeout", "0.2").exit_code == 4


@pytest.mark.parametrize(
    ("line", "code", "says"),
    [
        ("dev --data-dir /dev/null/etcd", "voter-failed", "etcd"),
        ("dev --port 65535", "usage", "--port"),
        ("status --consensus redis://:hunter2@a", "invalid-url", "etcd://"),
        ("status --timeout soon", "usage", "not a duration"),
        ("get a --timeout 0", "invalid-time", "more than 0"),
        ("get a --group eu//west", "invalid-name", "group"),
        ("set a {oops}", "invalid-value", "--text"),
        ("set a 1 --if-version -1", "invalid-option", "if_version"),
        ("add :hunter2@a", "invalid-url", "HOST:PORT"),
        ("remove a", "usage", "--yes"),
        ("stauts", "usage", "'status'"),
    ],
)
def test_bad_input_is_refused(shell: Shell, line: str, code: str, says: str) -> None:
    """No voter is needed for that, and no password is shown."""
    result = shell("consensus", *line.split(), "--json", COORDQ_CONSENSUS="etcd://127.0.0.1:1")

    error = json.loads(result.stderr)["error"]
    assert error["code"] == code
    assert says in error["message"]
    assert "hunter2" not in result.stderr


def test_a_missing_etcd_is_explained(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is the first error that a newcomer to `consensus dev` meets."""
    monkeypatch.setattr("sys.executable", "/nowhere/python")
    result = shell("consensus", "dev", PATH="/nowhere")

    assert result.exit_code == 1
    assert "apt install etcd-server" in result.stderr
