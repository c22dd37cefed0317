"""The encoding of commands."""

from __future__ import annotations

import subprocess
import sys

import pytest

INTERRUPTED = """
import signal
from coordq.engine.wire import pack

signal.signal(signal.SIGALRM, signal.default_int_handler)
for _ in range(200):
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.0005)
        while True:
            pack(("ECHO", 1, 2.5, True, b"a"))
    except KeyboardInterrupt:
        pass
"""


@pytest.mark.integration
def test_ctrl_c_while_a_command_is_encoded_is_no_crash() -> None:
    """The program gets its KeyboardInterrupt, and not a segmentation fault in hiredis."""
    assert subprocess.run([sys.executable, "-c", INTERRUPTED], check=False).returncode == 0
