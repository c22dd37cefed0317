"""The option `estimate`: where it can be given, and what forecasts do with it."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq import Agent, Client, Flow
from coordq.work.flows.file.parser import parse_file
from tests.fixtures.commands import Shell, end
from tests.raising import raises_code

pytestmark = pytest.mark.integration


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    """A client without workers."""
    with coordq.connect(redis_url, namespace=namespace) as client:
        yield client


def test_every_way_to_make_a_task_takes_an_estimate(client: Client, redis_url: str) -> None:
    """By enqueue, by the decorator, in a flow file and on the command line."""

    @Agent("builder").task(estimate=120)
    def build() -> None: ...

    flow = Flow("decorated")
    flow.task(build)
    client.flows.run(flow)
    client.flows.run(parse_file("name: f\ntasks: {build: {estimate: 2m}}", Path("f.yaml")))
    client.tasks.enqueue("build", estimate=timedelta(minutes=2))
    Shell(redis_url, client.namespace)("enqueue", "build", "--estimate", "2m")

    assert [task.to_json()["estimate_ms"] for task in client.tasks.list()] == [120_000] * 4


def test_a_forecast_uses_estimates_until_there_is_history(client: Client) -> None:
    """The first run has a forecast, too, and measured times then replace the guess."""
    flow = Flow("release")
    flow.task("test", estimate=600, after=flow.task("build", estimate=36_000))
    first = client.flows.run(flow)
    assert client.flows.progress(first.id).left_s == 36_600

    end(client, first.describe().node("build").id, "succeeded")
    timings = client.flows.progress(client.flows.run(flow).id).forecast.timings

    assert timings["build"].duration_ms < timings["test"].duration_ms == 600_000


def test_an_estimate_does_not_hide_the_measured_speed(client: Client) -> None:
    """Ten nodes could run at once, but one slot takes them one after the other."""
    flow = Flow("wide")
    flow.map("build", over=list(range(10)), into="n", estimate=10)
    progress = client.flows.progress(client.flows.run(flow).id)

    assert (replace(progress, tasks_per_s=0.1).left_s or 0) >= 100


@pytest.mark.parametrize("value", [-1, "soon", True, float("nan"), 1e12])
def test_an_invalid_estimate_is_refused(client: Client, value: Any) -> None:
    """It is checked as every length of time is."""
    with raises_code("invalid-time", match="estimate="):
        client.tasks.enqueue("build", estimate=value)
