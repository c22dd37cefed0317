"""Tests of how the main coroutine of a process is run."""

from __future__ import annotations

import subprocess
import sys

import pytest

SIGNAL_WHILE_CLOSING = """
import asyncio, signal, sys
from coordq.work.process.main_process import run_main

class SignalOnRelease:
    def __call__(self): ...
    def __del__(self):
        signal.raise_signal(signal.SIGTERM)
        print("sent")

async def main():
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, print)
    loop.call_later(3600, SignalOnRelease())  # the loop releases it while it closes
    return 0

sys.exit(run_main(main()))
"""


@pytest.mark.integration
def test_signal_while_the_loop_closes_prints_no_traceback() -> None:
    """A supervisor that ends by itself may get TERM from its spawner at the same time."""
    command = [sys.executable, "-c", SIGNAL_WHILE_CLOSING]

    ended = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)

    assert (ended.returncode, ended.stdout, ended.stderr) == (0, "sent\n", "")
