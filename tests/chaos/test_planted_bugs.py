"""The checker finds planted bugs in a running fleet, with a seed that passes without them."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from functools import partial
from itertools import islice
from pathlib import Path
from time import monotonic
from typing import Any

import pytest

from chaos.planted_bugs import BUGS, copy_code_with_bug
from chaos.system.process_tree import environment
from tests.waiting import wait_until

pytestmark = [pytest.mark.alone, pytest.mark.long]

FAULTS = ("stop-worker", "stale-leader")
"""The faults that these bugs need to have an effect."""
SETTINGS: dict[str, Any] = {
    "tasks": 1000,
    "faults": 9,
    "seed": 7,
    "workers": 2,
    "children": 1,
    "supervisors": 1,
    "producers": 1,
    "duration_s": 6.5,
    "lease_s": 1.0,
    "messages": 0.5,
    "state": False,
    "teams": False,
    "only": FAULTS,
}
WITH_STATE = {"state": True, "producers": 2, "tasks": 50, "workers": 1, "faults": 0}
OF_AGENT_RUNS = (
    "first-steps-not-replayed",
    "approval-of-any-request",
    "no-drop",
    "first-error-is-shown",
    "one-attempt-too-many",
    "failed-step-runs-again",
    "replay-in-order-of-calls",
    "clean-up-is-forgotten",
    "failed-step-keeps-its-words",
    "spending-counts-twice",
)
WITH_TEAMS = {"teams": True, "tasks": 50, "faults": 0, "messages": 0, "duration_s": 10}
OF_JOBS = [name for name, bug in BUGS.items() if min(bug.rules).startswith("job-")]
WITH_BATCHES: dict[str, Any] = {"seed": 45, "duration_s": 15, "faults": 0, "messages": 0}
OF_STEP_LIMITS = ("step-takes-no-permit", "step-takes-no-start", "bucket-refills-too-fast")
OF_PAUSES = ("silence-cancels", "no-grace-for-claims", "no-grace-for-messages")
WITH_PAUSES = {"only": ["long-pause"], "faults": 0, "pauses_s": [3, 3], "tasks": 200, "workers": 3}
WITH_LATE_WORKER = WITH_PAUSES | {"pauses_s": [7], "lease_s": 5.0, "late_s": 0.5}
"""Otherwise all heartbeats may arrive together after a pause, and no grace is needed."""
SETTINGS_OF: dict[str, dict[str, Any]] = {
    **dict.fromkeys(OF_PAUSES, WITH_PAUSES),
    "no-grace-for-claims": WITH_LATE_WORKER,
    "silence-stops-nothing": {
        "only": ["cut-worker"],
        "faults": 12,
        "tasks": 3000,
        "duration_s": 20,
    },
    "early-group-cleanup": {"duration_s": 30},
    "waiting-suspects-are-blamed": {
        "only": ["kill-container"],
        "faults": 1,
        "workers": 1,
        "tasks": 50,
    },
    "killed-step-keeps-its-permit": WITH_BATCHES | {"only": ["kill-child"], "faults": 8},
    **dict.fromkeys(OF_STEP_LIMITS, WITH_BATCHES),
    **dict.fromkeys(OF_JOBS, WITH_TEAMS),
    "no-other-version": {"duration_s": 12, "tasks": 2000, "faults": 0},
    **{bug: WITH_STATE for bug in BUGS if bug.startswith(("plan-", "memory-"))},
    **{bug: {"seed": 16, "faults": 0} for bug in OF_AGENT_RUNS},
}
"""More settings for single bugs: the leader cleans up every ten seconds, a worker of the other
version must be alive for some seconds, and several agent runs must get to their approvals."""
STALL_S = 15
"""When nothing has ended for so long in a run with a bug, the rest never will."""
LONG_RUNS = ("early-group-cleanup", "duplicate-turn", "lost-message-ack")
"""These runs take longest, so they begin first."""
_RUN = """
import json, sys
from pathlib import Path
from chaos.run import run_chaos
from chaos.settings import ChaosSettings

run_chaos(ChaosSettings(folder=Path(sys.argv[1]), **json.loads(sys.argv[2])))
"""
CLEAN = "none"
PARALLEL_RUNS = min(6, (os.cpu_count() or 1) + 1)
"""Runs at a time. With six on two cores, a Redis can be silent for two seconds."""
RETRIES = 3
"""How often a run that missed its bug is repeated."""
RUN_MAX_S = 150
"""Seconds for one run; half a minute is enough on an idle machine. A bug may also cause an endless
script, which blocks Redis: such a run is ended, and found nothing."""


@pytest.fixture(scope="module")
def folders(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """Runs chaos with each bug and once without, several runs at a time.

    A bug needs the right moment, such as a worker that is stopped with a message. On a machine that
    is busy with other runs this may not happen, so a run that missed its bug is repeated, almost
    alone.
    """
    first = sorted((CLEAN, *BUGS), key=lambda bug: bug not in LONG_RUNS)
    folders = {bug: tmp_path_factory.mktemp("chaos") / bug for bug in first}
    _run_all(list(folders.items()), together=PARALLEL_RUNS)
    for again in range(RETRIES):
        missed = [bug for bug in BUGS if not found_in(folders[bug], bug)]
        folders |= {bug: folders[bug].with_name(f"again-{again}") for bug in missed}
        _run_all([(bug, folders[bug]) for bug in missed], together=2)
    return folders


def found_in(folder: Path, bug: str) -> frozenset[str]:
    """Returns those of the bug's rules that a run reported; none if the run had to be ended."""
    if not (folder / "report.json").exists():
        return frozenset()
    broken = {violation["rule"] for violation in report_in(folder)["violations"]}
    return BUGS[bug].rules & broken


def _run_all(wanted: list[tuple[str, Path]], *, together: int) -> None:
    """Starts the runs in order; when one has ended the next begins."""
    ahead, going_on = iter(wanted), list[_Run]()
    try:
        for bug, folder in islice(ahead, together):
            going_on.append(_Run(bug, folder))
        while going_on:
            for one in wait_until(partial(_ended, going_on), within=300, what="a run's end"):
                one.end()
                going_on.remove(one)
                going_on.extend(_Run(*each) for each in islice(ahead, 1))
    finally:
        for one in going_on:
            one.process.terminate()
            one.process.wait(60)


class _Run:
    """A run in a process of its own."""

    def __init__(self, bug: str, folder: Path) -> None:
        words = [sys.executable, "-c", _RUN, str(folder), json.dumps(SETTINGS | _settings_of(bug))]
        self.bug, self.process = bug, subprocess.Popen(words, env=environment())
        self.deadline = monotonic() + RUN_MAX_S

    def is_over(self) -> bool:
        """Whether it has ended, or should have."""
        return self.process.poll() is not None or monotonic() > self.deadline

    def end(self) -> None:
        """Checks that it has ended well; a run with a bug may have to be ended."""
        if self.process.poll() is None and self.bug != CLEAN:
            self.process.terminate()
            self.process.wait(60)
            return
        assert self.process.wait(0) == 0, self.bug


def _ended(runs: list[_Run]) -> list[_Run]:
    return [one for one in runs if one.is_over()]


def _settings_of(bug: str) -> dict[str, Any]:
    return {} if bug == CLEAN else {"bug": bug, "stall_s": STALL_S, **SETTINGS_OF.get(bug, {})}


def report_in(folder: Path) -> dict[str, Any]:
    """The report of a run."""
    report: dict[str, Any] = json.loads((folder / "report.json").read_text())
    return report


@pytest.mark.timeout(2400)
@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_found(bug: str, folders: dict[str, Path]) -> None:
    """The right rule is reported: "something is wrong" would not help anybody."""
    report = report_in(folders[bug])

    assert found_in(folders[bug], bug), report["figures"]
    assert report["violations"][0]["subject"] in report["timelines"]


@pytest.mark.timeout(2400)
def test_the_same_run_without_a_bug_is_clean(folders: dict[str, Path]) -> None:
    """The tests above find the bug, and not the effects of the faults.

    The faults were severe enough: workers that were stopped for longer than their leases sent late
    finishes, and a former leader wrote.
    """
    report = report_in(folders[CLEAN])

    assert report["violations"] == []
    assert report["figures"]["stale finishes refused"] > 0
    assert "refused" in (folders[CLEAN] / "stale_leader.log").read_text()


def test_a_worker_that_comes_back_late_keeps_its_claims(tmp_path: Path) -> None:
    """So the run with `no-grace-for-claims` finds its bug, and not an effect of its fault."""
    settings = json.dumps(SETTINGS | WITH_LATE_WORKER)
    command = [sys.executable, "-c", _RUN, str(tmp_path / "run"), settings]
    subprocess.run(command, env=environment(), check=True, timeout=RUN_MAX_S)

    assert report_in(tmp_path / "run")["violations"] == []


def test_the_same_teams_without_a_bug_are_clean(tmp_path: Path) -> None:
    """The other runs have no teams, whose load would change what their seeds lead to."""
    settings = json.dumps(SETTINGS | WITH_TEAMS)
    command = [sys.executable, "-c", _RUN, str(tmp_path / "run"), settings]
    subprocess.run(command, env=environment(), check=True, timeout=RUN_MAX_S)

    report = report_in(tmp_path / "run")
    assert report["violations"] == []
    assert report["figures"]["teams: calls billed"] == report["figures"]["teams: paid calls"] > 0


@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_changes_one_file(bug: str, tmp_path: Path) -> None:
    """Everything else is the product as it is."""
    root, copy = Path(__file__).parents[2], tmp_path

    copy_code_with_bug(bug, copy)

    files = [path.relative_to(copy) for path in (*copy.rglob("*.lua"), *copy.rglob("*.py"))]
    changed = [str(one) for one in files if (copy / one).read_text() != (root / one).read_text()]
    assert changed == [BUGS[bug].file]
