"""Runs a worker: `run_worker(settings)` returns the exit code."""

from __future__ import annotations

from coordq import features
from coordq.runtime import logs
from coordq.runtime.main_process import run_main
from coordq.runtime.worker.settings import WorkerSettings, unique_name
from coordq.runtime.worker.worker import Worker


def run_worker(settings: WorkerSettings) -> int:
    """Run a worker until it is told to stop; returns the process's exit code.

    0: it ended in good order. 1: its targets cannot be loaded, or it had to be killed.
    Raises InvalidOption, InvalidInput (invalid-name), and the errors of opening the engine
    (RedisUnreachable, ...).
    Must be called from the main thread: it handles the signals TERM, INT, QUIT and USR1.
    """
    settings.check()
    if settings.rq is not None:
        features.load_part("check_rq_settings")(settings)
    name = unique_name(settings.name, default="worker")
    logs.configure(name, form=settings.log_format, level=settings.log_level, everything=False)
    return run_main(Worker(settings, name=name).run())
