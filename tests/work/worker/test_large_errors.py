"""An error that quotes a large input stays short."""

from __future__ import annotations

import pytest

from coordq import Agent, Client
from coordq.errors import CoordqError
from coordq.testing import run_burst

agent = Agent("parser")


@agent.task(max_attempts=1)
def parse(word: str) -> None:
    raise ValueError("cannot parse: " + word * 100_000)


@agent.on("documents", max_deliveries=1)
def read(word: str) -> None:
    parse(word)


@pytest.mark.parametrize("word", ["word ", "line\n"], ids=["one line", "many lines"])
def test_the_log_gets_an_excerpt(
    client: Client, caplog: pytest.LogCaptureFixture, word: str
) -> None:
    run_burst(client, agent)  # This creates the listener's group.
    parse.enqueue(client, word)
    client.bus.publish("documents", {"word": word})
    run_burst(client, agent)

    assert caplog.text.count("in parse\n") == 2
    assert len(caplog.text) < 100_000


def test_a_wrong_id_is_not_quoted_whole(client: Client) -> None:
    wrong = "x" * 10_000
    for call in (client.tasks.get, client.flows.get, lambda id: client.tasks.enqueue("a", id=id)):  # noqa: A006
        with pytest.raises(CoordqError) as caught:
            call(wrong)
        assert len(caught.value.message) < 200
