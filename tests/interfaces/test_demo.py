"""Tests of `coordq demo`: its report is correct, and it leaves nothing running."""

import json
import os
import signal
import subprocess
import sys
import textwrap
from pathlib import Path
from typing import Any

import pytest

from coordq.base.ids import created_ms, new_id
from coordq.errors import CoordqError, InvalidOption
from coordq.interfaces.cli.demo import run
from coordq.interfaces.cli.demo.flow import find_sources
from coordq.interfaces.cli.demo.run import run_demo
from coordq.interfaces.cli.demo.task_history import TaskHistory
from coordq.work.tasks.events.model import Event
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

ROOT = Path(run.__file__).resolve().parents[3]


def history_of(*stories: list[tuple[str, int]], lost: int = 0) -> tuple[TaskHistory, int]:
    """A history that was told one story a task: kinds of events, with ms after its own enqueue.

    And when the first was enqueued: the ids may be of different milliseconds on a busy machine.
    """
    ids = [new_id() for _ in range(len(stories) + lost)]
    history = TaskHistory(frozenset(ids))
    for one, story in zip(ids, stories, strict=False):
        for version, (kind, ms) in enumerate(story, start=1):
            at = f"{created_ms(one) + ms}-0"
            event = Event(at, 0, one, kind, version, 0, "default", "audit_file", "")
            history.add(event)
            history.add(event)
    return history, created_ms(ids[0])


@pytest.mark.quick
def test_events_that_are_read_twice_count_once() -> None:
    """At the end, the demo reads all events again."""
    history, _ = history_of([("ready", 0), ("running", 5), ("succeeded", 9)])

    report = history.report()

    assert (report["succeeded"], report["restarted"], report["executed_twice"]) == (1, 0, 0)


@pytest.mark.quick
def test_task_of_a_killed_process() -> None:
    """It starts twice, but has one outcome."""
    story = [("ready", 0), ("running", 5), ("crashed", 130), ("running", 150), ("succeeded", 600)]
    history, zero = history_of(story, [("ready", 0), ("running", 5), ("succeeded", 9)])

    report = history.report(zero + 100)

    assert (report["released"], report["recovered"], report["restarted"]) == (1, 1, 1)
    assert (report["released_s"], report["recovered_s"]) == (0.03, 0.5)
    assert (report["lost"], report["executed_twice"]) == (0, 0)


@pytest.mark.quick
def test_claimed_task_of_a_killed_process() -> None:
    """It had not started, so its event is another one."""
    story = [("ready", 0), ("running", 5), ("released", 130), ("running", 150), ("failed", 600)]
    history, zero = history_of(story)

    report = history.report(zero + 100)

    assert (report["recovered"], report["dead_letters"]) == (1, 1)


@pytest.mark.quick
def test_two_committed_outcomes_are_found() -> None:
    """The demo would show this error."""
    history, _ = history_of([("ready", 0), ("running", 5), ("succeeded", 9), ("succeeded", 12)])

    assert history.report()["executed_twice"] == 1


@pytest.mark.quick
def test_a_task_that_did_not_end_is_lost() -> None:
    """The report counts it."""
    history, _ = history_of([("ready", 0), ("running", 5), ("succeeded", 9)], lost=2)

    report = history.report()

    assert (report["tasks"], report["succeeded"], report["lost"]) == (3, 1, 2)


@pytest.mark.quick
def test_report_without_ended_tasks() -> None:
    """There is no latency, and no error."""
    history, _ = history_of(lost=3)

    report = history.report()

    assert (report["lost"], report["latency_p50_s"], report["recovered_s"]) == (3, None, None)


@pytest.mark.quick
def test_skipped_tasks_are_not_lost() -> None:
    """They have no latency."""
    history, _ = history_of([("waiting", 0), ("skipped", 50)], [("running", 5), ("succeeded", 9)])

    report = history.report()

    assert (report["skipped"], report["succeeded"], report["lost"]) == (1, 1, 0)
    assert report["latency_p99_s"] == 0.009


@pytest.mark.quick
def test_latency_is_from_enqueue_to_end() -> None:
    """In seconds."""
    history, _ = history_of(*([("running", 1), ("succeeded", 1000 + 10 * n)] for n in range(100)))

    report = history.report()

    assert report["latency_p50_s"] == 1.49
    assert report["latency_p99_s"] == 1.98


# The tree


@pytest.mark.quick
def test_the_standard_library_is_the_default() -> None:
    """Without installed packages."""
    found = find_sources(None)

    assert len(found) > 500
    assert not [file for file in found if "site-packages" in file.parts]
    assert Path(os.__file__).resolve() in found


@pytest.mark.quick
def test_other_folders_are_skipped(tmp_path: Path) -> None:
    """Such as virtual environments."""
    kept = [tmp_path / "a.py", tmp_path / "pkg" / "b.py"]
    others = [".venv/x.py", "lib/site-packages/x.py", "node_modules/x.py", "pkg/notes.txt"]
    for file in [*kept, *(tmp_path / other for other in others)]:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("")

    assert find_sources(tmp_path) == kept
    assert find_sources(tmp_path, 1) == kept[:1]
    assert find_sources(kept[0]) == kept[:1]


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


def start(tmp_path: Path, *words: str) -> subprocess.Popen[str]:
    """Start `coordq demo` with its own temporary folder."""
    temporary = tmp_path / "tmp"
    temporary.mkdir()
    return subprocess.Popen(
        [sys.executable, "-m", "coordq", "demo", *words],
        cwd=ROOT,
        env=os.environ | {"TMPDIR": str(temporary), "COORDQ_DASHBOARD_PORT": "0"},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def left_behind(tmp_path: Path) -> list[str]:
    """Remaining files of the demo, and processes whose command lines have its folder."""
    temporary = tmp_path / "tmp"
    words = map(command_line, Path("/proc").glob("[0-9]*/cmdline"))
    return [str(path) for path in temporary.iterdir()] + [
        line for line in words if str(temporary) in line
    ]


def command_line(process: Path) -> str:
    """The command line of a process; empty if it has ended."""
    try:
        return process.read_bytes().replace(b"\0", b" ").decode(errors="replace")
    except OSError:
        return ""


def test_demo_loses_no_task(tmp_path: Path, tree: Path) -> None:
    """The whole demo with a small project."""
    process = start(tmp_path, "--path", str(tree), "--processes", "2", "--json")

    out, err = process.communicate(timeout=240)

    report: dict[str, Any] = json.loads(out)
    delivery = report["delivery"]
    assert (process.returncode, err) == (0, "")
    assert (report["ok"], delivery["killed"]) == (True, True)
    assert report["flow"]["state"] == "succeeded"
    assert (delivery["tasks"], delivery["dead_letters"]) == (3 * 42 + 2, 2)
    assert (delivery["succeeded"], delivery["skipped"]) == (40 + 2 + 2, 40 + 42)
    assert (delivery["lost"], delivery["executed_twice"]) == (0, 0)
    assert delivery["recovered"] == delivery["released"]
    assert report["totals"]["functions"] == sum(range(40))
    assert (report["totals"]["files"], report["totals"]["unparsed"]) == (42, 2)
    assert report["totals"]["top_files"][0]["complexity_max"] == 2
    assert ["does not decode" in one for one in report["dead_letters"]] == [True, False]
    wait_until(lambda: left_behind(tmp_path) == [], what="everything to be gone")


@pytest.mark.long
def test_demo_without_a_terminal(tmp_path: Path, tree: Path) -> None:
    """It prints lines without colours."""
    process = start(tmp_path, "--path", str(tree), "--processes", "2")

    out, _ = process.communicate(timeout=240)

    assert process.returncode == 0
    assert "\x1b" not in out
    assert "128 of 128 tasks" in out
    assert "bad_syntax.py:1 does not parse" in out
    assert "✓ audit_summary" in out
    assert "delivery: 128 tasks, 44 succeeded, 82 skipped, 2 dead letters" in out
    assert "0 lost" in out


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_demo_ends_its_processes(tmp_path: Path, number: int) -> None:
    """Redis, the worker and its child processes."""
    process = start(tmp_path, "--processes", "2")
    assert process.stdout is not None
    while " of " not in process.stdout.readline():
        assert process.poll() is None

    process.send_signal(number)
    out, err = process.communicate(timeout=120)

    assert process.returncode == 130
    assert "interrupted" in out
    assert "Traceback" not in err
    wait_until(lambda: left_behind(tmp_path) == [], what="everything to be gone")


def test_lost_tasks_fail_the_demo(
    tmp_path: Path, tree: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """The exit code is 1."""
    text = """
    from coordq import Agent
    agent = Agent("lazy")

    @agent.task
    async def something_else() -> None: ...
    """
    (tmp_path / "audit.py").write_text(textwrap.dedent(text))
    monkeypatch.setenv("COORDQ_DASHBOARD_PORT", "0")
    monkeypatch.setattr(run, "builtin_workers", lambda: tmp_path)
    monkeypatch.setattr(run, "STALL_S", 1.0)

    code = run_demo(tree, processes=1, kill=False)

    assert code == 1
    assert "128 lost" in capfd.readouterr().out


def test_worker_that_does_not_start(
    tmp_path: Path, tree: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error has the output of the worker."""
    (tmp_path / "audit.py").write_text("import nothing_of_this_name\n")
    monkeypatch.setenv("COORDQ_DASHBOARD_PORT", "0")
    monkeypatch.setattr(run, "builtin_workers", lambda: tmp_path)

    with pytest.raises(CoordqError, match="nothing_of_this_name"):
        run_demo(tree, processes=1)
