"""Topologies and breakers do the same on every engine."""

from __future__ import annotations

import pytest

from coordq import connect
from coordq.errors import BreakerOpen, Conflict
from tests.fleet.breakers.breaker_helpers import (
    pass_time,
    read_breaker,
    report_calls,
    report_probe,
    request_call,
)
from tests.work.shard_client import ShardClient


def test_a_topology_is_set_by_version(engine_url: str, namespace: str) -> None:
    """A stale version is refused, and the history records each change."""
    with connect(engine_url, namespace=namespace) as client:
        client.topology.set("star", ["a", "b", "c"], expected_version=0, reason="calm")
        with pytest.raises(Conflict):
            client.topology.set("mesh", ["a", "b"], expected_version=0)
        client.topology.clear(expected_version=1)
        client.topology.restore(1, expected_version=2)

        assert not client.topology.view(max_age=0).can_send("b", "c")
        past = client.topology.history()
        assert [(one.version, one.reason) for one in past] == [
            (3, "version 1 again"),
            (2, ""),
            (1, "calm"),
        ]


def test_a_breaker_goes_through_all_states(engine_url: str, namespace: str) -> None:
    """It opens, becomes half-open and closes again; an operator can override it."""
    with connect(engine_url, namespace=namespace) as client:
        shard = ShardClient(client.engine)
        report_calls(shard, good=5, bad=5)
        with pytest.raises(BreakerOpen), client.breakers.guard("api"):
            raise AssertionError("it was called")
        pass_time(shard, 30_000)
        tokens = [request_call(shard).token for _ in range(4)]
        assert [bool(token) for token in tokens] == [True, True, True, False]
        for token in tokens[:3]:
            report_probe(shard, token, "good")

        view = read_breaker(shard)
        assert (view.state, view.opened, view.total_calls) == ("closed", 1, 13)
        assert client.breakers.open("api").forced == "open"
        assert client.breakers.reset("api").state == "closed"
        kinds = [event.kind for event in shard.events()]
        assert kinds == [
            "breaker-opened", "breaker-half-open", "breaker-closed", "breaker-opened",
            "breaker-closed",
        ]  # fmt: skip
