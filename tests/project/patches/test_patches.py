"""The page of patches names exactly the functions that a real worker replaces."""

from __future__ import annotations

import inspect
import json
import pkgutil
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import coordq
from tests.pages import DOCS, read_page
from tests.project.patches import replacements
from tests.waiting import wait_until
from tests.work.worker.worker_process import WorkerProcess

pytestmark = pytest.mark.integration

APPLICATION = str(Path(__file__).with_name("application.py"))
DESCRIBE_ON_SIGNAL = """
import json, pathlib, signal
from tests.project.patches.replacements import describe_process

def describe(*_):
    draft = pathlib.Path({path!r}).with_suffix(".draft")
    draft.write_text(json.dumps(describe_process()))
    draft.rename({path!r})

signal.signal(signal.SIGWINCH, describe)
"""


class DescribedWorker(WorkerProcess):
    """A worker whose processes tell which functions they have replaced."""

    def command(self) -> list[str]:
        python, option, program, settings = super().command()
        preamble = DESCRIBE_ON_SIGNAL.format(path=str(self.folder / "parent.json"))
        return [python, option, preamble + program, settings]

    def replaced_in_parent(self) -> set[str]:
        path = self.folder / "parent.json"
        self.signal(signal.SIGWINCH)
        wait_until(path.exists, what="the parent's description")
        return replaced_in(path)

    def replaced_after(self, client: coordq.Client, *tasks: str, by: str = "describe") -> set[str]:
        path = self.folder / f"{by}.json"
        for task in tasks:
            client.tasks.run(task, wait_timeout=200)
        client.tasks.run(by, {"path": str(path)}, wait_timeout=200)
        return replaced_in(path)


def replaced_in(path: Path) -> set[str]:
    compare = [sys.executable, "-P", replacements.__file__, str(path)]
    standard = json.loads(subprocess.check_output(compare, timeout=200))
    description: replacements.Description = json.loads(path.read_text())
    names = [*standard, *description["libraries"], *description["instances"]]
    return {name.replace(":", ".") for name in names}


def listed_under(heading: str) -> set[str]:
    """Returns the names in the first column of a section's tables."""
    section = read_page("reference/patches").split(f"# {heading}\n")[1].split("\n#")[0]
    cells = re.findall(r"^\|(.*?)\|", section, re.MULTILINE)
    return {defining_name(name) for name in re.findall(r"`(.*?)`", "".join(cells))}


def defining_name(name: str) -> str:
    """Turns a method's public name into the name with the module that defines its class."""
    path, _, key = name.rpartition(".")
    owner = None if path in replacements.OBJECT_NAMES.values() else pkgutil.resolve_name(path)
    return f"{owner.__module__}.{owner.__qualname__}.{key}" if inspect.isclass(owner) else name


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[coordq.Client]:
    with coordq.connect(redis_url, namespace=namespace) as client:
        yield client


@pytest.fixture
def worker(
    redis_url: str, namespace: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> DescribedWorker:
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}:{DOCS.parent}")
    return DescribedWorker(tmp_path, redis_url, namespace, targets=(APPLICATION,), processes=1)


@pytest.mark.parametrize("loop", ["uvloop", "asyncio"])
def test_a_worker_replaces_the_listed_functions_and_no_others(
    worker: DescribedWorker, client: coordq.Client, loop: str
) -> None:
    listed = listed_under("Replaced functions")
    if loop == "uvloop":
        unused = {"loop.getaddrinfo"}
    else:
        (worker.folder / "uvloop.py").write_text("raise ImportError")
        unused = {name for name in listed if name.startswith("uvloop.")}

    with worker:
        assert worker.replaced_after(client, "in_loop", "in_thread") == listed - unused
        assert worker.replaced_after(client, by="describe_isolated") - listed == set()
        assert worker.replaced_in_parent() == set()


@pytest.mark.long
def test_the_integrations_replace_the_listed_functions_and_no_others(
    worker: DescribedWorker, client: coordq.Client
) -> None:
    with worker:
        replaced = worker.replaced_after(client, "use_integrations")

    assert replaced - listed_under("Replaced functions") == listed_under("Agent frameworks")


@pytest.mark.long
def test_a_replay_replaces_the_listed_functions_of_clients(
    worker: DescribedWorker, client: coordq.Client
) -> None:
    with worker:
        replaced = worker.replaced_after(client, "replayed")

    section = read_page("reference/patches").split("# Once a process replays a task\n")[1]
    names = re.findall(r"`((?:http|httpx|smtplib)\.[\w.]+)`", section.split("\n#")[0])
    assert replaced - listed_under("Replaced functions") == set(map(defining_name, names))


@pytest.mark.long
def test_patches_that_the_page_does_not_name_are_found(
    worker: DescribedWorker, client: coordq.Client
) -> None:
    with worker:
        replaced = worker.replaced_after(client, "plant_patches")

    planted = {"time.process_time", "zipfile.ZipFile.testzip", "loop.sendfile"}
    assert replaced - listed_under("Replaced functions") == planted
