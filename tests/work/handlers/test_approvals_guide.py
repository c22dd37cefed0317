"""The commands of docs/agents/approvals.md work with its example."""

from __future__ import annotations

import re
import runpy
import shlex
from collections.abc import Iterator

import pytest

from coordq import Client, Flow
from coordq.testing import InProcessWorker
from tests.fixtures.commands import Shell
from tests.pages import DOCS
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def _refunds(client: Client) -> Iterator[None]:
    """A worker for the agent of the guide."""
    agent = runpy.run_path(str(DOCS / "examples/agents/refunds.py"))["agent"]
    with InProcessWorker(client, agent):
        yield


def test_a_shell_lists_and_approves_requests(client: Client, shell: Shell) -> None:
    """Those of flows too. `coordq show` lists the steps."""
    flow = Flow("release")
    flow.approval("ship", "Ship it?")
    released = client.flows.run(flow)
    handle = client.tasks.enqueue("refund", {"order": 17})
    wait_until(lambda: len(client.tasks.approvals()) == 2, what="both requests")

    listed = shell("task", "approvals").stdout
    assert "cents" in listed
    assert "Ship it?" in listed
    assert "cents" in shell("show", handle.id).stdout  # which suggests `coordq approve`
    assert shell.json("show", handle.id)["approvals"][0]["proposal"]["order"] == 17
    for command in re.findall(r"coordq (approve .*)", listed):
        shell.line(*shlex.split(command), "--by", "bob", "--note", "fine")

    assert handle.result(30) == "paid 4500 cents, approved by bob"
    released.result(30)
    assert shell.json("task", "approvals") == []
    assert re.search(r"steps.*\n +suggest .* attempt 1", shell("show", handle.id).stdout)
