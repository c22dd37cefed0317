"""Reads metrics as Prometheus does, with the parser of its client library."""

from __future__ import annotations

import asyncio
import re
from typing import Any
from urllib.request import urlopen

from prometheus_client.parser import text_string_to_metric_families

from coordq.engine.async_engine import open_async_engine
from coordq.interfaces.metrics.exporter import MetricsExporter
from tests.work.worker.process_tree import ProcessTree


class Scrape:
    """The samples of one page: `scrape("coordq_tasks", state="ready")` adds up those that match."""

    def __init__(self, text: str) -> None:
        self.text = text
        families = text_string_to_metric_families(text)
        self.samples = [sample for family in families for sample in family.samples]

    def __call__(self, name: str, **labels: str) -> float:
        matching = (one for one in self.samples if labels.items() <= one.labels.items())
        return sum(one.value for one in matching if one.name == name)

    def __contains__(self, name: str) -> bool:
        return any(one.name == name for one in self.samples)

    def label_values(self, name: str, label: str) -> set[str]:
        return {one.labels[label] for one in self.samples if one.name == name}


def scrape_fleet(client: Any) -> Scrape:
    """What `coordq metrics` serves for the namespace of `client.engine`, read in this process."""

    async def read() -> bytes:
        url = client.engine.address.with_shards
        async with await open_async_engine(url, namespace=client.engine.namespace) as engine:
            exporter = MetricsExporter(engine, "metrics", dict)
            try:
                return await exporter.page({})
            finally:
                await exporter.close()

    return Scrape(asyncio.run(read()).decode())


def address_of(process: ProcessTree) -> str:
    """Host and port of the health port, or of `coordq metrics`."""
    found = re.search(r" at http://([^/]+)/", process.log())
    assert found is not None, process.log()
    return found[1]


def scrape(process: ProcessTree) -> Scrape:
    """The page /metrics of a process."""
    with urlopen(f"http://{address_of(process)}/metrics", timeout=60) as response:
        assert response.headers["Content-Type"].startswith("text/plain; version=0.0.4")
        return Scrape(response.read().decode())
