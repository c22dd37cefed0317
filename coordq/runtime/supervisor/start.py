"""Runs a supervisor: `run_supervisor(settings)` returns the exit code."""

from __future__ import annotations

from coordq.runtime import logs
from coordq.runtime.main_process import run_main
from coordq.runtime.supervisor.settings import SupervisorSettings
from coordq.runtime.supervisor.supervisor import Supervisor
from coordq.runtime.worker.settings import unique_name


def run_supervisor(settings: SupervisorSettings) -> int:
    """Run a supervisor until it is told to stop; returns the process's exit code, 0.

    Raises InvalidOption, InvalidInput (invalid-name), and the errors of opening the engine
    (RedisUnreachable, ...).
    Must be called from the main thread: it handles the signals TERM and INT. A second signal ends
    the process at once, with exit code 1.
    """
    settings.check()
    name = unique_name(settings.name, default="supervisor")
    logs.configure(
        name,
        form=settings.log_format,
        level=settings.log_level,
        everything=False,
        role="supervisor",
    )
    return run_main(Supervisor(settings, name=name).run())
