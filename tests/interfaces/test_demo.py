"""Tests of `coordq demo`: its report is correct, and it leaves nothing running."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from coordq.errors import CoordqError, InvalidOption
from coordq.interfaces.cli.demo import fleet, run
from coordq.interfaces.cli.demo.flow import find_sources
from coordq.interfaces.cli.demo.report import (
    DemoCount,
    DemoReport,
    count_lines,
    make_report,
    print_report,
)
from coordq.interfaces.cli.demo.run import run_demo
from coordq.interfaces.cli.demo.state import DemoState
from coordq.work.tasks.events.model import Event
from coordq.work.worker.child.startup.loader import builtin_workers
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

ROOT = Path(__file__).resolve().parents[2]
FINDING = {"task": "a", "path": "a.py", "lines": 7}
ONE_RUN = ("running a east-1.17-ab", "succeeded a")


def events_of(*texts: str) -> list[Event]:
    """Returns an event for each text, which has its kind, its subject and perhaps a detail."""
    events = []
    for number, text in enumerate(texts, start=1):
        kind, subject, *detail = text.split()
        events.append(Event(f"{number}-0", 0, subject, kind, number, 0, "", "", "".join(detail)))
    return events


def report_of(*texts: str, **changes: Any) -> DemoReport:
    """Returns the report on one task and one file, with each event read twice."""
    state = DemoState()
    for event in events_of(*texts) * 2:
        state.add(event)
    right: dict[str, Any] = {"findings": [FINDING], "totals": {"files": 1, "lines": 7}}
    return make_report(state, task_ids=["a"], lines={"a.py": 7}, **right | changes)


@pytest.mark.quick
def test_repeats_are_counted_but_allowed() -> None:
    """Tasks run, and messages arrive, at least once."""
    report = report_of("running a west-1.9-cd", "lease-expired a", *ONE_RUN, findings=[FINDING] * 2)

    assert report.ok
    assert report.tasks == report.findings == DemoCount(1, lost=0, repeated=1, recovered=1)
    assert report_of(*ONE_RUN).tasks == DemoCount(1, lost=0, repeated=0, recovered=0)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("events", "changes", "problem"),
    [
        (ONE_RUN[:1], {}, "1 task did not succeed"),
        ((ONE_RUN[0], "failed a"), {}, "1 task did not succeed"),
        ((*ONE_RUN, "succeeded a"), {}, "1 task ended more than once"),
        (ONE_RUN, {"findings": []}, "1 finding did not arrive"),
        (ONE_RUN, {"findings": [FINDING | {"lines": 8}]}, "wrong number of lines"),
        (ONE_RUN, {"totals": {"files": 1, "lines": 8}}, "The flow did not count"),
        (ONE_RUN, {"totals": None}, "The flow did not count"),
        (ONE_RUN, {"missed": "a new leader"}, "timed out waiting for a new leader"),
    ],
)
def test_each_fault_fails_the_report(
    events: tuple[str, ...], changes: dict[str, Any], problem: str
) -> None:
    """A demo that cannot fail would prove nothing."""
    report = report_of(*events, **changes)

    (found,) = report.problems
    assert problem in found
    assert not report.ok


@pytest.mark.quick
def test_one_line_tells_of_all_tasks_of_a_worker() -> None:
    """That holds even if the first one is finished before the second one is taken back."""
    state = DemoState()
    events = events_of(
        *("running a west-1.9-cd", "running b west-1.9-cd", "worker-dead west-1.9-cd"),
        *("lease-expired a", *ONE_RUN),
        *("lease-expired b", "running b east-1.17-ab", "succeeded b"),
    )

    assert [line for event in events for line in state.add(event)] == [
        "The leader declares worker west-1 dead.",
        "The fleet takes back the 2 tasks that west-1 held.",
        "The fleet has finished the 2 tasks that west-1 held.",
    ]


@pytest.mark.quick
def test_lines_are_counted_as_python_does(tmp_path: Path) -> None:
    """Otherwise the demo would fail on a user's files."""
    file = tmp_path / "a.py"
    for content, lines in {b"": 0, b"\xef\xbb\xbf": 0, b"a\r\nb\rc\x0cd\ne": 4}.items():
        file.write_bytes(content)
        assert count_lines([file]) == {str(file): lines}


# The tree


def test_the_standard_library_is_the_default() -> None:
    """Without installed packages, and without its tests, which would slow the demo down."""
    found = find_sources(None)

    assert len(found) > 300
    assert not [file for file in found if {"site-packages", "idle_test"} & set(file.parts)]
    assert Path(os.__file__).resolve() in found


@pytest.mark.quick
def test_other_folders_are_skipped(tmp_path: Path) -> None:
    """Such as virtual environments."""
    kept = [tmp_path / "a.py", tmp_path / "pkg" / "b.py"]
    others = [".venv/x.py", "lib/site-packages/x.py", "node_modules/x.py", "pkg/notes.txt"]
    for file in [*kept, *(tmp_path / other for other in others)]:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("")

    (tmp_path / "dangling.py").symlink_to("missing")

    assert find_sources(tmp_path) == kept
    (tmp_path / "z.py").touch()
    assert find_sources(tmp_path, 2) == kept


@pytest.mark.quick
def test_folder_without_python_files_is_refused(tmp_path: Path) -> None:
    """No process is started."""
    for place in (tmp_path, tmp_path / "missing"):
        with pytest.raises(InvalidOption):
            run_demo(place)


# The whole


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """A small project: 40 valid files and two invalid ones."""
    folder = tmp_path / "tree"
    folder.mkdir()
    for number in range(40):
        body = "".join(f"def f{n}(a):\n    return a and {n}\n" for n in range(number))
        (folder / f"m{number:02}.py").write_text(f'"""Module."""\nimport os\n{body}')
    (folder / "bad_syntax.py").write_text("def f(:\n")
    (folder / "bad_bytes.py").write_bytes(b"x = '\xff'\n")
    return folder


@contextmanager
def started(tmp_path: Path, *words: str) -> Iterator[subprocess.Popen[str]]:
    """Runs `coordq demo` with its own temporary folder, and checks that it leaves nothing."""
    temporary = tmp_path / "tmp"
    temporary.mkdir()
    with subprocess.Popen(
        [sys.executable, "-m", "coordq", "demo", *words],
        cwd=ROOT,
        env=os.environ | {"TMPDIR": str(temporary), "COORDQ_DASHBOARD_PORT": "0"},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            yield process
        finally:
            process.terminate()
    wait_until(lambda: not processes_in(temporary), what="all processes to be gone")
    assert list(temporary.iterdir()) == []


def processes_in(temporary: Path) -> dict[int, bytes]:
    """Returns the command line of each process that has inherited this temporary folder."""
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if f"TMPDIR={temporary}".encode() in (process / "environ").read_bytes():
                found[int(process.name)] = (process / "cmdline").read_bytes()
    return found


def read_until(process: subprocess.Popen[str], text: str) -> None:
    """Reads the output up to a line with this text."""
    assert process.stdout is not None
    assert any(text in line for line in process.stdout)


@pytest.mark.long
def test_demo_without_faults(tmp_path: Path, tree: Path) -> None:
    """The fleet starts, the topic fills up, and invalid files are counted too."""
    with started(tmp_path, "--path", str(tree), "--no-kill", "--json") as process:
        out, err = process.communicate(timeout=240)

    report = json.loads(out)
    assert (process.returncode, err) == (0, "")
    assert (report["ok"], report["problems"]) == (True, [])
    assert (report["tasks"]["expected"], report["findings"]["expected"]) == (2 * 42 + 2, 42)
    assert report["lines"] == 2 * sum(range(40)) + 2 * 40 + 2
    assert (report["totals"]["functions"], report["totals"]["unparsed"]) == (sum(range(40)), 2)


@pytest.mark.long
@pytest.mark.parametrize("limit", ["2", "42"])
def test_demo_tells_each_event(tmp_path: Path, tree: Path, limit: str) -> None:
    """It shows all faults with few files too. `./scripts/test-full demo` runs it with many."""
    with started(tmp_path, "--path", str(tree), "--limit", limit) as process:
        out, err = process.communicate(timeout=600)

    in_order = (
        "is elected leader",
        "the agents wait for the slow consumer",
        r"Killed worker (\S+)",
        r"declares worker \1 dead",
        r"Killed the leader, (\S+),",
        r"s  (?!\2)\S+ is elected leader",
        r"Froze both workers of zone (\S+)",
        r"zone \3 is cut off",
        r"Resumed zone \3",
        r"zone \3 has healed",
        rf"Findings\t{limit}\t0\t0\t[1-9]",
        "Nothing was lost",
    )
    assert (process.returncode, err) == (0, "")
    assert re.search(".*".join(in_order), out, re.DOTALL), out


@pytest.mark.long
@pytest.mark.parametrize(
    ("number", "moment"), [(signal.SIGINT, "Froze"), (signal.SIGTERM, "Starting")]
)
def test_interrupted_demo_ends_its_processes(
    tmp_path: Path, tree: Path, number: int, moment: str
) -> None:
    """That includes those that are frozen, and those that are just being started."""
    with started(tmp_path, "--path", str(tree)) as process:
        read_until(process, moment)
        process.send_signal(number)
        out, err = process.communicate(timeout=240)

    assert (process.returncode, err) == (130, "")
    assert "interrupted" in out


@pytest.mark.long
def test_an_error_ends_all_processes(tmp_path: Path, tree: Path) -> None:
    """Here, somebody else kills the last supervisor while a zone is frozen."""
    with started(tmp_path, "--path", str(tree)) as process:
        read_until(process, "Froze")
        running = processes_in(tmp_path / "tmp")
        (supervisor,) = (pid for pid, words in running.items() if b"\0supervisor\0" in words)
        os.kill(supervisor, signal.SIGKILL)
        _, err = process.communicate(timeout=240)

    assert process.returncode == 1
    assert re.search(r"supervisor-\d has exited", err)


def plant(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, old: str, new: str) -> None:
    """Makes the demo run a copy of the agents in which a text is replaced."""
    agents = shutil.copytree(builtin_workers(), tmp_path / "agents")
    source = (agents / "audit.py").read_text()
    assert old in source
    (agents / "audit.py").write_text(source.replace(old, new))
    monkeypatch.setattr(fleet, "builtin_workers", lambda: agents)


@pytest.mark.long
@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ('"lines": metrics.lines', '"lines": metrics.lines + 1', "wrong number of lines"),
        ('ctx.publish("audit.findings"', 'ctx.publish("elsewhere"', "waiting for backpressure"),
    ],
    ids=["wrong", "missing"],
)
def test_a_faulty_agent_fails_the_demo(
    tmp_path: Path,
    tree: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    *,
    old: str,
    new: str,
    problem: str,
) -> None:
    """The exit code is 1, and the report says why."""
    plant(tmp_path, monkeypatch, old, new)
    monkeypatch.setattr(run, "PATIENCE_S", 40.0)

    assert run_demo(tree, kill=False, json=True) == 1
    assert problem in capfd.readouterr().out


@pytest.mark.long
def test_worker_that_does_not_start(
    tmp_path: Path, tree: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error has the output of the worker."""
    plant(tmp_path, monkeypatch, "import ast\n", "import nothing_of_this_name\n")

    with pytest.raises(CoordqError, match="nothing_of_this_name"):
        run_demo(tree, json=True)


@pytest.mark.quick
def test_only_a_success_finishes_what_was_taken_back() -> None:
    """The demo must not announce a recovery while one of the recovered tasks has failed."""
    state = DemoState()
    events = events_of(
        *("leader-elected s1", "ready a", "released a"),
        *(f"running {task} west-1.9-cd" for task in "ab"),
        *("running c east-1.17-ab", "crashed a", "crashed b"),
        *("succeeded c", "succeeded a", "failed b"),
    )

    assert [line for event in events for line in state.add(event)] == [
        "s1 is elected leader.",
        "The fleet takes back the 2 tasks that west-1 held.",
    ]
    assert (state.leader, state.starts["a"]) == ("s1", 1)


@pytest.mark.quick
@pytest.mark.parametrize(("end", "is_ok"), [("skipped a", True), ("failed a", False)])
def test_only_a_good_report_says_that_nothing_was_lost(
    capsys: pytest.CaptureFixture[str], end: str, *, is_ok: bool
) -> None:
    """That sentence is the demo's whole claim, so it must follow from the counts."""
    print_report(report_of(end))
    assert ("Nothing was lost" in capsys.readouterr().out) == is_ok
