"""Measures what it costs to start: modules, the time to a worker's first task, and its memory.

With the Python of another checkout, both versions are measured in alternating pairs, and the ratios
are printed as well. Enqueue, drain and round trip are included, because a faster start must not be
paid for on those paths. Compile both checkouts first, or the figures include compiling.
"""

from __future__ import annotations

import json
import subprocess
import sys
from itertools import count
from pathlib import Path

from benchmarks.processes import ProcessGroup
from benchmarks.redis_server import BenchmarkServer, pss_mb
from benchmarks.tasks import Figures
from chaos.system import process_tree
from coordq.base import clock

_PROBE = str(Path(__file__).with_name("startup_probe.py"))
_COUNT_MODULES = """
import sys, coordq
coordq.connect(sys.argv[1]).tasks.enqueue("now")
print(sum(name.partition(".")[0] == "coordq" for name in sys.modules))
"""
_TIME_IMPORT = """
import time
start = time.monotonic()
import coordq
print((time.monotonic() - start) * 1000)
"""
_pairs = count()


def startup(server: BenchmarkServer, other_python: str | None = None) -> Figures:
    """Measures this checkout, and perhaps the one that is installed for another Python."""
    if other_python is None:
        return _measure(server, sys.executable)
    if next(_pairs) % 2:
        other = _measure(server, other_python)
        ours = _measure(server, sys.executable)
    else:
        ours = _measure(server, sys.executable)
        other = _measure(server, other_python)
    figures = {}
    for name, value in ours.items():
        figures[name] = value
        figures[f"{name}: other"] = other[name]
        figures[f"{name}: this / other"] = value / other[name]
    return figures


def _measure(server: BenchmarkServer, python: str) -> Figures:
    figures = {
        "coordq modules for one enqueue": float(_run(python, "-c", _COUNT_MODULES, server.url)),
        "import coordq, ms": float(_run(python, "-c", _TIME_IMPORT)),
        "coordq --help, ms": _wall_ms(python, "-m", "coordq", "--help"),
    }
    figures |= json.loads(_run(python, _PROBE, "enqueue", server.url))
    server.flush()
    figures |= _measure_worker(server, python)
    server.flush()
    return figures


def _measure_worker(server: BenchmarkServer, python: str) -> Figures:
    """Starts a worker for a full queue. Its memory is read when it has run all tasks."""
    drain = [python, "-P", _PROBE, "drain", server.url]
    with (
        subprocess.Popen(drain, stdout=subprocess.PIPE, env=process_tree.environment()) as producer,
        ProcessGroup() as processes,
    ):
        assert producer.stdout is not None
        producer.stdout.readline()
        started = clock.monotonic()
        worker = processes.start(
            "worker", [python, "-P", "-m", "coordq", "worker", _PROBE, "--url", server.url]
        )
        figures: Figures = json.loads(producer.communicate()[0])
        figures["worker to first task, ms"] = (figures.pop("first task at") - started) * 1000
        figures["worker with child, MB (PSS)"] = sum(map(pss_mb, process_tree.tree(worker.pid)))
        trips: Figures = json.loads(_run(python, _PROBE, "round-trip", server.url))
    return figures | trips


def _run(python: str, *words: str) -> bytes:
    """Returns the output of a Python. -P keeps a checkout in the working directory off its path."""
    return subprocess.check_output([python, "-P", *words], env=process_tree.environment())


def _wall_ms(python: str, *words: str) -> float:
    start = clock.monotonic()
    _run(python, *words)
    return (clock.monotonic() - start) * 1000
