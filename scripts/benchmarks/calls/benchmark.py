"""Print the longest call of every Lua script and of every plain command.

Scenarios use the client, workers and the leader's services with their largest batches: first on an
empty server, then beside 1,000,000 tasks, 10,000 queues, names, tenants and keys of a limit, 1,000
consumer groups and 1,000 workers, with flows of 10,000 nodes, and then with values of 1 MB.

Times are the CPU time of Redis's main thread, which a busy machine changes far less than the clock;
each is the median of similar calls. The exit code is 1 if a call takes over 5 ms (with values of 1
MB: 5 ms more than copying one), if a scenario fails, or if no scenario calls a script.
"""

from __future__ import annotations

import argparse
import asyncio
import linecache
import logging
import re
import sys
import traceback
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any, Final

import coordq
from benchmarks.calls import fleet_scenarios, work_scenarios  # noqa: F401 - they register scenarios
from benchmarks.calls.meter import CallCost, CallMeter, longest_calls
from benchmarks.calls.scenarios import SCENARIOS, WITH_VALUES, Scenario, ScenarioRun, Sizes, fill
from benchmarks.processes import end_on_signals
from benchmarks.redis_server import BenchmarkServer
from benchmarks.report import Figure, as_goal_table, describe_machine, markdown_table
from coordq.base import clock
from coordq.engine import scripts

GOAL_MS: Final = 5.0
REPEAT_S: Final = 10.0
"""A scenario is not repeated after so long: its many pages are repeats enough."""
GIVE_UP_S: Final = 600.0
COPY: Final = "redis.call('SET', 'copy', ARGV[1]) return redis.call('GET', 'copy')"
SERVER_OPTIONS: Final = ("--lua-time-limit", "600000")
"""A slow script delays the others, and does not make them fail."""


def silence_logs() -> None:
    """Tasks fail on purpose."""
    logging.disable(logging.ERROR)


def replace_data(server: BenchmarkServer, sizes: Sizes) -> None:
    """Replaces all data by a namespace of these sizes."""

    async def run() -> None:
        async with coordq.connect_async(server.url) as client:
            await fill(client, sizes)

    server.flush()
    asyncio.run(run())


def _current_line(name: str, coroutine: Any) -> str:
    """The name of a scenario, and the line of it that is running."""
    frame = coroutine.cr_frame
    lines = linecache.getlines(frame.f_code.co_filename) if frame else []
    line = lines[frame.f_lineno - 1].strip() if lines else ""
    line += lines[frame.f_lineno].strip() if line.endswith("(") else ""
    return f"{name}: {re.sub(r'^.*?await |run[.]client[.]', '', line)[:70]}"


def measure(
    meter: CallMeter,
    sizes: Sizes,
    scenarios: Mapping[str, Scenario],
    *,
    rounds: int = 1,
    large: bool = False,
) -> tuple[list[CallCost], list[str]]:
    """Runs scenarios, and returns their calls and the errors of those that failed."""

    async def run(name: str) -> None:
        meter.operation = lambda: f"{name}: connect"
        async with coordq.connect_async(meter.url, redis_timeout=None) as client:
            coroutine = scenarios[name](ScenarioRun(client, sizes, large))
            meter.operation = partial(_current_line, name, coroutine)
            await asyncio.wait_for(coroutine, GIVE_UP_S)

    meter.calls = []
    errors = []
    for name in scenarios:
        began = clock.monotonic()
        try:
            for _ in range(rounds):
                if clock.monotonic() < began + REPEAT_S:
                    asyncio.run(run(name))
        except Exception:  # noqa: BLE001 - it is reported, and the others still run
            errors.append(f"The scenario {name} failed:\n{traceback.format_exc()}")
        print(f"{name}: {clock.monotonic() - began:.1f} s", file=sys.stderr)
    return meter.calls, errors


def uncalled_scripts(calls: Iterable[CallCost]) -> list[str]:
    """The scripts that have no call among these."""
    return sorted(set(scripts.names()) - {call.name for call in calls})


def _copy_ms(meter: CallMeter) -> float:
    """How long a script takes to store one large value and return it."""
    sha = meter.load("copy", COPY)

    async def copy(run: ScenarioRun) -> None:
        await run.client.engine.execute(0, "EVALSHA", sha, 0, run.value())

    calls, _ = measure(meter, Sizes(), {"copy": copy}, rounds=9, large=True)
    return longest_calls(calls)["copy"].ms


def _as_table(columns: list[dict[str, CallCost]], goals: list[float]) -> tuple[str, int]:
    """The table, with the worst rows first, and how many rows miss their goal."""
    rows = []
    for name in {name for column in columns for name in column}:
        measured = [column.get(name) for column in columns]
        shares = [
            (call.ms / goal, call) for call, goal in zip(measured, goals, strict=True) if call
        ]
        causes = [call for share, call in shares if share > 1][-2:] or [max(shares)[1]]
        why = "; ".join(
            f"`{call.operation}` ({call.work:,}, {call.size // 1000:,})" for call in causes
        )
        times = [f"{call.ms:.1f}" if call else "" for call in measured]
        rows.append((max(shares)[0], [name, *times, "MISSED" * (max(shares)[0] > 1), why]))
    head = ["call", "empty, ms", "large, ms", "1 MB, ms", "", "caused by (commands, kB)"]
    table = "\n".join(markdown_table([head, *(row for _, row in sorted(rows, reverse=True))]))
    return table, sum(share > 1 for share, _ in rows)


def parse_options(description: str) -> tuple[argparse.Namespace, dict[str, Scenario]]:
    """Reads the command line, and returns its options and the chosen scenarios."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--only", default="", metavar="PATTERN", help=f"of {', '.join(SCENARIOS)}")
    parser.add_argument("--scale", type=float, default=1.0, help="share of the data; default: 1")
    parser.add_argument("--rounds", type=int, default=3, help="runs of each scenario; default: 3")
    options = parser.parse_args()
    chosen = {
        name: scenario for name, scenario in SCENARIOS.items() if re.search(options.only, name)
    }
    if not chosen:
        parser.error(f"--only matches none of the scenarios {', '.join(SCENARIOS)}")
    return options, chosen


def main() -> int:
    """Prints the table, and returns the exit code."""
    options, chosen = parse_options(__doc__)
    end_on_signals()
    silence_logs()
    empty = Sizes().scaled(0)
    full = Sizes().scaled(options.scale)
    with BenchmarkServer(*SERVER_OPTIONS) as server, CallMeter(server) as meter:
        copy_ms = _copy_ms(meter)
        runs = []
        for sizes in (empty, full):
            replace_data(server, sizes)
            runs.append(measure(meter, sizes, chosen, rounds=options.rounds))
        valued = {name: scenario for name, scenario in chosen.items() if name in WITH_VALUES}
        runs.append(measure(meter, full, valued, rounds=options.rounds, large=True))
    columns = [longest_calls(calls) for calls, _ in runs]
    table, missed = _as_table(columns, [GOAL_MS, GOAL_MS, GOAL_MS + copy_ms])
    problems = [error for _, errors in runs for error in errors]
    if not options.only and (uncalled := uncalled_scripts(runs[1][0])):
        problems.append(f"No scenario calls {', '.join(uncalled)}.")
    figures = [Figure("copy one value of 1 MB, ms", copy_ms), Figure("rows over 5 ms", missed, 0)]
    facts = describe_machine(server.version) | full._asdict()
    print(as_goal_table(facts, figures), table, *problems, sep="\n\n")
    return 1 if missed or problems else 0
