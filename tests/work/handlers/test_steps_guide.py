"""The programs of docs/agents/steps.md run as they are written, and so do its commands."""

from __future__ import annotations

import re
import runpy
import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordq import Client, Flow
from coordq.testing import InProcessWorker
from tests.fixtures.commands import Shell
from tests.pages import read_page
from tests.waiting import wait_until

FILES = dict(re.findall(r"```python\n# (\w+\.py)\n(.*?)```", read_page("agents/steps"), re.DOTALL))


@pytest.fixture(autouse=True)
def editor(
    client: Client, url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[None]:
    """A worker for the agent of the guide."""
    monkeypatch.setenv("COORDQ_URL", url)
    for name, code in FILES.items():
        (tmp_path / name).write_text(code)
    with InProcessWorker(client, runpy.run_path(str(tmp_path / "editor.py"))["agent"]):
        yield


def test_the_model_is_called_once(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The approved draft is published."""
    runpy.run_path(str(tmp_path / "review.py"))

    assert capsys.readouterr().out.splitlines() == [
        "calling the model",
        "All about bees.",
        "ann published 'Bees' (looks good)",
        "['draft']",
    ]


def test_a_shell_lists_and_approves_requests(client: Client, shell: Shell) -> None:
    """Those of flows too. `coordq show` lists the steps."""
    flow = Flow("release")
    flow.approval("ship", "Ship it?")
    released = client.flows.run(flow)
    handle = client.tasks.enqueue("publish", {"topic": "bees"})
    wait_until(lambda: len(client.tasks.approvals()) == 2, what="both requests")

    listed = shell("task", "approvals").stdout
    assert "All about bees." in listed
    assert "Ship it?" in listed
    assert "All about bees." in shell("show", handle.id).stdout  # which suggests `coordq approve`
    assert shell.json("show", handle.id)["approvals"][0]["proposal"]["title"] == "Bees"
    for command in re.findall(r"coordq (approve .*)", listed):
        shell.line(*shlex.split(command), "--by", "bob", "--note", "fine")

    assert handle.result(30) == "bob published 'Bees' (fine)"
    released.result(30)
    assert shell.json("task", "approvals") == []
    assert re.search(r"steps.*\n +draft .* attempt 1", shell("show", handle.id).stdout)
