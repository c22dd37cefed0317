"""The small form of `bench-calls`: no call does more because the namespace holds other data.

It counts what each call reads, beside some data and beside four times as much. A call that works in
pages reads about the same, and one that walks all queues, names, tenants, groups, keys of limits or
delayed tasks reads four times as much.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from benchmarks.calls.benchmark import measure, replace_data, uncalled_scripts
from benchmarks.calls.meter import CallCost, CallMeter
from benchmarks.calls.scenarios import SCENARIOS, ScenarioRun, Sizes
from benchmarks.redis_server import BenchmarkServer

# The fixture `runs` takes over three minutes on a busy machine, which is no hang.
pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

SMALL: Final = Sizes(tasks=1000, queues=300, groups=100, workers=3, nodes=8, batch=8, readers=20)
LARGE: Final = SMALL._replace(tasks=4000, queues=1200, groups=400)
GROWTH_MAX: Final = 2.5
FLOORS: Final = {"work": 1000, "size": 300_000}
"""Commands with the elements of their replies, and bytes. So little may be one full page.

A page has up to 256 KiB and one more value. How many outcomes share one depends on timing.
"""
PLANTED: Final = {
    "planted/commands": "for _ = 1, redis.call('DBSIZE') do redis.call('EXISTS', 'a') end",
    "planted/reply": "return #redis.call('KEYS', '*')",
    "planted/bytes": "return string.rep('x', 100 * redis.call('DBSIZE'))",
}


class CountedRuns(NamedTuple):
    """All calls at both sizes, and the errors of scenarios."""

    small: list[CallCost]
    large: list[CallCost]
    errors: list[str]


@pytest.fixture(scope="module")
def runs() -> CountedRuns:
    """Runs all scenarios, and one with scripts that must be found out."""
    pytest.importorskip("loro")
    with BenchmarkServer() as server, CallMeter(server, counting=True) as meter:
        digests = [meter.load(name, source) for name, source in PLANTED.items()]

        async def planted(run: ScenarioRun) -> None:
            for sha in digests:
                await run.client.engine.execute(0, "EVALSHA", sha, 0)

        found = []
        for sizes in (SMALL, LARGE):
            replace_data(server, sizes)
            found.append(measure(meter, sizes, {"planted": planted} | SCENARIOS))
    return CountedRuns(found[0][0], found[1][0], found[0][1] + found[1][1])


def growing_calls(runs: CountedRuns) -> dict[str, str]:
    """The calls that read much more beside more data, each with its counts and its operation."""
    grown = {}
    for field, floor in FLOORS.items():
        most: dict[tuple[str, str], int] = {}
        for one in runs.small:
            key = one.name, one.operation.partition(":")[0]
            most[key] = max(most.get(key, 0), getattr(one, field))
        for one in runs.large:
            before = most.get((one.name, one.operation.partition(":")[0]))
            if before and (after := getattr(one, field)) > max(floor, GROWTH_MAX * before):
                grown[one.name] = f"{field} {before} -> {after} in {one.operation}"
    return grown


def test_every_script_has_a_scenario(runs: CountedRuns) -> None:
    """A new script needs a line in scripts/benchmarks/calls, or nobody measures it."""
    assert not runs.errors, "\n".join(runs.errors)
    assert uncalled_scripts(runs.small + runs.large) == []


def test_no_call_grows_with_unrelated_data(runs: CountedRuns) -> None:
    """Redis has one thread, so such a call would stop a large fleet."""
    grown = [f"{name}: {how}" for name, how in growing_calls(runs).items() if name not in PLANTED]

    assert not grown, "\n".join(grown)


def test_scripts_that_walk_all_data_are_found(runs: CountedRuns) -> None:
    """By many commands, by one command with a long reply, and by bytes."""
    assert growing_calls(runs).keys() >= PLANTED.keys()


def test_the_benchmark_prints_its_table() -> None:
    """For one scenario; the times are not judged here."""
    run = Path(__file__).parents[2] / "scripts" / "run.py"
    words = [
        sys.executable,
        str(run),
        "bench-calls",
        "--only=schedules",
        "--scale=0.001",
        "--rounds=1",
    ]

    done = subprocess.run(words, capture_output=True, text=True, timeout=300, check=False)

    assert "| schedules/fire " in done.stdout, done.stderr
    assert done.returncode == ("MISSED" in done.stdout)
