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
def test_status_reports_a_majority(run: Run) -> None:
    """A script can check the store before it starts a program."""
    assert json.loads(run("status --json --timeout 60"))["has_majority"]


@pytest.mark.quick
def test_leader_shows_the_winner_in_a_group(
    run: Run, store_url: str | None, namespace: str
) -> None:
    """A group has its own leaders."""
    with coordq.connect_consensus(store_url, namespace=namespace) as store:
        group = store.group("eu").group("west")
        with group.lead("planner", holder="ann", lease=60) as term:
            assert f"holder\tann\nepoch\t{term.epoch}" in run("leader planner --group eu/west")
            run("leader planner", 3)


def test_the_commands_of_the_guide_exist() -> None:
    """They are only parsed, because most of them name machines."""
    guide = read_page("teams/consensus")
    lines = re.findall(r"^coordq consensus ([^#\n]+)", guide, re.MULTILINE)

    assert len(lines) > 5
    for line in lines:
        parse(["consensus", *shlex.split(line)])


@pytest.mark.long
def test_only_a_majority_changes_the_voters(shell: Shell, namespace: str) -> None:
    """Without one, commands exit with 4, and only stale reads work."""
    with start_cluster() as cluster:
        shell.environment["COORDQ_CONSENSUS"] = cluster.url
        with coordq.connect_consensus(cluster.url, namespace=namespace) as store:
            store.set("model", "v7")
        new = cluster.start_spare()
        assert shell.json("consensus", "replace", cluster.addresses[0], new)["quorum"] == 2
        assert len(shell.json("consensus", "add", new)["voters"]) == 3
        again = shell("consensus", "remove", cluster.addresses[0], "--yes")
        assert "start processes with COORDQ_CONSENSUS='etcd://" in again.stderr
        cluster.kill(2)
        cluster.kill(3)

        with coordq.connect_consensus(cluster.url, namespace=namespace) as store:
            assert store.get("model", stale=True).value == "v7"
        assert shell("consensus", "leader", "planner", "--stale").exit_code == 3
        for line in ("status", "leader planner", f"remove {cluster.addresses[3]} --yes"):
            assert shell("consensus", *line.split(), "--timeout", "0.2").exit_code == 4


@pytest.mark.parametrize(
    ("line", "code", "says"),
    [
        ("dev --data-dir /dev/null/etcd", "voter-failed", "etcd"),
        ("dev --port 65535", "usage", "--port"),
        ("status --consensus redis://:hunter2@a", "invalid-url", "etcd://"),
        ("status --timeout soon", "usage", "not a duration"),
        ("leader a --timeout 0", "invalid-time", "more than 0"),
        ("leader a --group eu//west", "invalid-name", "group"),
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
