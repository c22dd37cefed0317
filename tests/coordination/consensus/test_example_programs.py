"""The examples of consensus run as a reader would run them, and print what they promise."""

from __future__ import annotations

import os
import re
import runpy
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

import coordq
from tests.coordination.consensus.stores import require_etcd
from tests.pages import DOCS

pytestmark = pytest.mark.integration

PROGRAMS = DOCS / "examples/coordination"
Bank = runpy.run_path(str(PROGRAMS / "bank.py"))["Bank"]
Region = runpy.run_path(str(PROGRAMS / "regions.py"))["Region"]


def run(name: str, **environment: str) -> list[str]:
    """Runs a program, and returns the lines that it printed, without the titles."""
    require_etcd()
    with subprocess.Popen(
        [sys.executable, str(PROGRAMS / name)],
        env={**os.environ, **environment},
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            output, _ = process.communicate(timeout=300)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    assert process.returncode == 0, output
    return [line for line in output.splitlines() if not line.startswith("--")]


@pytest.mark.long
def test_a_hundred_members_follow_the_newest_epoch(redis_url: str) -> None:
    """The news of a former leader reaches all of them last, and changes nothing."""
    lines = run("hybrid.py", COORDQ_URL=redis_url)

    old, new = sorted(set(map(int, re.findall(r"epoch (\d+)", "".join(lines)))))
    assert lines == [
        f"100 heard v1 (epoch {old}), and follow v1 (epoch {old})",
        f"100 heard v3 (epoch {new}), and follow v3 (epoch {new})",
        f"100 heard v2 (epoch {old}), and follow v3 (epoch {new})",
        "she tries v4, and the voters keep v3",
        f"1 heard v3 (epoch {new}), and follow v3 (epoch {new})",
    ]


@pytest.mark.long
def test_a_group_without_a_majority_stops_no_other() -> None:
    """That holds for a region and for the top group, and both catch up."""
    lines = run("hierarchy.py")

    assert [re.sub("gives (v1|nothing)$", "answers", line) for line in lines] == [
        "eu decides v1",
        "us decides v1",
        "eu: no majority; a stale read answers",
        "us decides v2",
        "top: eu v1, us v2",
        "top, about eu: no majority; a stale read answers",
        "eu decides v3",
        "us decides v3",
        "top: eu v3, us v3",
    ]


def test_a_leader_works_with_the_embedded_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """One machine needs no setting for consensus."""
    monkeypatch.setenv("COORDQ_URL", f"embedded://{tmp_path}")

    runpy.run_path(str(PROGRAMS / "indexer.py"))

    assert capsys.readouterr().out.count("with fencing token") == 3


@pytest.mark.long
def test_the_sum_never_changes_while_writers_are_killed(
    persistent_url: str, namespace: str
) -> None:
    """Three processes transfer as fast as they can, and get SIGKILL one after the other."""
    command = [sys.executable, str(PROGRAMS / "bank.py")]
    environment = os.environ | {"COORDQ_URL": persistent_url, "COORDQ_NAMESPACE": namespace}
    with coordq.connect(persistent_url, namespace=namespace) as client, ExitStack() as stack:
        bank = Bank(client.consensus)
        writers, confirmed = [], []
        for _ in range(3):
            writer = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True)
            writers.append(stack.enter_context(writer))
            stack.callback(writer.kill)

        for writer in writers:
            assert writer.stdout
            for _ in range(10):
                confirmed.append(writer.stdout.readline())
                balances = bank.catch_up().values()
                assert sum(balances) == 300
                assert min(balances) >= 0
            writer.kill()

        assert sum(bank.catch_up().values()) == 300
        stored = {f"{one.index} {one.value[0]} {one.value[1]}\n" for one in bank.log.read()}
        assert stored.issuperset(confirmed)


def test_a_snapshot_keeps_the_log_short(persistent_url: str, namespace: str) -> None:
    """A new process starts from the snapshot."""
    with coordq.connect(persistent_url, namespace=namespace) as client:
        bank = Bank(client.consensus)
        assert bank.transfer("ann", "bob", 70)
        assert not bank.transfer("ann", "eve", 70)
        bank.save_snapshot()
        assert bank.transfer("bob", "eve", 5)

        assert [entry.index for entry in bank.log.read()] == [3, 4]
        assert Bank(client.consensus).catch_up() == {"ann": 30, "bob": 165, "eve": 105}


def test_the_regions_sell_five_seats(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """A second run sells nothing more."""
    monkeypatch.setenv("COORDQ_URL", f"embedded://{tmp_path}")
    expected = [
        "eu sells to ['ann', 'bob']",
        "us sells to ['cy', 'dan', 'eve']",
        "shares: {'eu': 2, 'us': 3}",
    ]

    for _ in range(2):
        runpy.run_path(str(PROGRAMS / "regions.py"), run_name="__main__")
        assert capsys.readouterr().out.splitlines() == expected


def test_racing_regions_sell_each_seat_once(persistent_url: str, namespace: str) -> None:
    """That includes a batch whose seller has died before its region heard of it."""
    with coordq.connect(persistent_url, namespace=namespace) as client:
        top = client.consensus.with_timeout(60)
        regions = [Region(top, "eu"), Region(top, "us")]
        assert regions[0].ask_for_more(0) == regions[0].ask_for_more(0) == 2

        with ThreadPoolExecutor(6) as threads:
            sold = list(threads.map(lambda n: regions[n % 2].sell(f"buyer-{n}"), range(12)))

        buyers = {one.name: len(one.group.get("sales").value["buyers"]) for one in regions}
        assert sum(sold) == 5
        assert buyers == top.get("shares").value
