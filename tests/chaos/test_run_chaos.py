"""`scripts/run.py chaos`: what it prints, what it refuses, and that it leaves nothing behind."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from chaos.run_chaos import main
from tests.waiting import wait_until

pytestmark = pytest.mark.long

PROGRAM = [sys.executable, str(Path(__file__).parents[2] / "scripts" / "run.py"), "chaos"]
SMALL = ["--tasks", "60", "--faults", "2", "--duration", "2s", "--workers", "1"]
SMALL += ["--supervisors", "0", "--only", "lost-reply,reset"]


def processes_of(folder: Path) -> list[int]:
    """The processes whose command line contains `folder`."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                words = (entry / "cmdline").read_bytes()
            except OSError:
                continue
            if str(folder).encode() in words and int(entry.name) != os.getpid():
                found.append(int(entry.name))
    return found


def test_a_run_prints_one_json_document(tmp_path: Path) -> None:
    """It contains everything that the text does."""
    command = [*PROGRAM, *SMALL, "--seed", "4", "--json"]
    environment = os.environ | {"TMPDIR": str(tmp_path)}

    done = subprocess.run(command, env=environment, capture_output=True, check=False)

    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    assert (report["ok"], report["seed"], report["violations"]) == (True, 4, [])
    assert report["faults"] == {"lost-reply": 1, "reset": 1}
    figures = report["figures"]
    assert figures["tasks acknowledged"] - figures["of them in flows"] == 60
    assert figures["flows ended"] > 0
    assert figures["messages acknowledged"] + figures["turns acknowledged"] == 12
    assert list(tmp_path.iterdir()) == []  # no journals where there is nothing to prove


@pytest.mark.skipif(not Path("/proc/self").exists(), reason="needs /proc to look for processes")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_run_leaves_nothing_behind(tmp_path: Path, number: signal.Signals) -> None:
    """No server and no worker, whenever it is interrupted."""
    folder = tmp_path / "run"
    command = [*PROGRAM, "--tasks", "100000", "--duration", "10m"]
    run = subprocess.Popen([*command, "--folder", str(folder)], stderr=subprocess.DEVNULL)
    try:
        journals = "producer-*.journal"
        wait_until(lambda: any(folder.glob(journals)), within=180, what="tasks to come")
        assert processes_of(folder)

        run.send_signal(number)

        assert run.wait(120) != 0
    finally:
        run.kill()
    wait_until(lambda: not processes_of(folder), what="all to be gone")


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["--only", "kill-everything"], "kill-child"),
        (["--tasks", "0"], "tasks"),
        (["--messages", "11"], "messages"),
        (["--engine", "other"], "sentinel"),
        (["--only", "redis-failover"], "faults"),
        (["--durability", "replicas"], "replicas"),
        (["--bug", "no-such"], "no-fence"),
        (["--lease", "soon"], "not a duration"),
    ],
)
def test_impossible_settings_are_rejected(
    capsys: pytest.CaptureFixture[str], words: list[str], expected: str
) -> None:
    """The message names what is possible, and nothing is started."""
    with pytest.raises(SystemExit) as ended:
        main(words)

    assert ended.value.code == 2
    assert expected in capsys.readouterr().err


def test_a_folder_that_is_not_empty_is_rejected(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    """Journals of two runs would prove anything."""
    (tmp_path / "old.journal").write_text("")

    with pytest.raises(SystemExit) as ended:
        main(["--folder", str(tmp_path)])

    assert ended.value.code == 2
    assert "empty" in capsys.readouterr().err
