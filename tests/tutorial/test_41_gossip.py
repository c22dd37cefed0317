"""Gossip: who is alive, and small messages, from member to member.

pip install 'coordq[gossip]'
export COORDQ_GOSSIP_KEY=$(coordq fleet gossip key)
coordq worker agents.py --gossip 127.0.0.1:0 --zone eu
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import coordq
from coordq import Client
from tests.pages import read_page
from tests.tutorial.conftest import Shell
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


AGENTS = """
from coordq import Agent

agent = Agent("librarian", capabilities=["search"])

@agent.task
async def find(title: str) -> str:
    return title
"""


@pytest.fixture(scope="module", autouse=True)
def _gossiping_worker(shell: Shell, client: Client) -> Iterator[None]:
    """A worker that gossips. All members share one secret key."""
    key = shell.environment["COORDQ_GOSSIP_KEY"] = shell("fleet", "gossip", "key")
    with (
        pytest.MonkeyPatch.context() as patch,
        shell.start("worker", "agents.py", "--gossip", "127.0.0.1:0", "--zone", "eu") as worker,
    ):
        patch.setenv("COORDQ_GOSSIP_KEY", key)
        try:
            wait_until(client.workers.list)
            yield
        finally:
            worker.terminate()
            worker.communicate(timeout=60)


def test_members_describe_themselves(client: Client) -> None:
    """The client finds a first member through Redis. From then on it needs no Redis."""
    (member,) = wait_until(lambda: client.gossip.members(capability="search"))

    assert (member.kind, member.zone, member.metadata["load"]) == ("worker", "eu", "0.00")
    assert not member.cut_off  # true while it is alive, but cannot reach Redis


def test_metadata_stays_and_a_broadcast_passes(client: Client, url: str) -> None:
    """Metadata also reaches members that join later; a broadcast only those that listen now."""
    client.gossip.set_metadata(zone="office", plan="17")
    with coordq.connect(url) as other:
        (member,) = wait_until(lambda: other.gossip.members(zone="office"))
        events = client.gossip.events(timeout=60)

        other.gossip.broadcast("drop cache 17")

    assert member.metadata["plan"] == "17"
    assert next(event.data for event in events if event.kind == "broadcast") == b"drop cache 17"


def test_the_example_of_the_guide(url: str, capsys: pytest.CaptureFixture[str]) -> None:
    """It runs as it is written."""
    guide = read_page("coordination/gossip")
    code = guide.split("```python")[1].split("```")[0]

    exec(code.replace("connect()", f"connect({url!r})"), {})  # noqa: S102 - our own text

    assert " 0.00" in capsys.readouterr().out
