"""A worker names its release, and logs each task that ends."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from coordq import Client
from coordq.errors import InvalidOption
from coordq.work.worker.settings import WorkerSettings
from tests.fixtures.processes import NewWorker

TASKS = """
import coordq

agent = coordq.Agent("shop")

@agent.task
async def price(ctx: coordq.Context, item: str) -> int:
    from shop.prices import PRICE

    ctx.spend(3)
    return PRICE
"""


def write_shop(folder: Path, price: int = 1) -> tuple[str]:
    """Writes a package whose handler imports its prices only when it runs."""
    package = folder / "shop"
    package.mkdir(parents=True)
    (package / "__init__.py").touch()
    (package / "tasks.py").write_text(TASKS)
    (package / "prices.py").write_text(f"PRICE = {price}\n")
    return (str(package / "tasks.py"),)


@pytest.mark.long
def test_the_hash_changes_with_the_code_and_not_with_its_folder(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """So each deploy is marked once, however many machines get it."""
    releases = []
    for folder, price in (("a", 1), ("b", 1), ("c", 2)):
        worker = new_worker(targets=write_shop(tmp_path / folder, price))
        task = client.tasks.enqueue("price", {"item": "tea"})
        assert task.result(60) == price
        worker.stop()
        releases.append(client.history.get(task.id).release)

    assert releases[0] == releases[1] != releases[2]
    assert [deploy.release for deploy in client.history.deploys()] == releases[1:]


@pytest.mark.long
def test_a_task_that_succeeds_has_one_line_without_its_values(
    new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    """A log system gets what the history has, and no personal data."""
    task = client.tasks.enqueue("price", {"item": "saffron"}, tenant="acme")
    worker = new_worker(targets=write_shop(tmp_path), release="shop@2.1", log_format="json")
    worker.wait_for("succeeded in")
    worker.stop()

    (line,) = (line for line in worker.log().splitlines() if task.id in line)
    entry = json.loads(line)
    assert (entry["task_name"], entry["state"], entry["tenant"]) == ("price", "succeeded", "acme")
    assert (entry["release"], entry["cost"], entry["level"]) == ("shop@2.1", 3, "info")
    assert "duration_ms" in entry
    assert "saffron" not in line
    assert client.history.get(task.id).release == "shop@2.1"


def test_the_line_can_be_turned_off(new_worker: NewWorker, client: Client, tmp_path: Path) -> None:
    """It costs more than a very short task does."""
    worker = new_worker(targets=write_shop(tmp_path), log_tasks=False)
    task = client.tasks.enqueue("price", {"item": "tea"})
    task.result(60)
    worker.stop()

    assert task.id not in worker.log()


@pytest.mark.parametrize("name", ["two words", "-", "x" * 65, "v1\n"])
def test_a_release_needs_a_plain_name(name: str) -> None:
    """It becomes a word in the lines of the history."""
    with pytest.raises(InvalidOption, match="name of a release"):
        WorkerSettings(targets=("tasks.py",), release=name).check()
