"""Tests of `coordq supervisor`."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable

import pytest

from coordq import Client
from coordq.fleet.supervisor.calls import LeadershipStatus, get_leader
from tests.fixtures.commands import Shell
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

Stored = Callable[[], dict[bytes, bytes]]


@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        (["--leader-lease", "100ms"], 2, "lease_s = 0.1: use a value from 0.2 to 300"),
        (["--leader-lease", "1h"], 2, "lease_s = 3600"),
        (["--leader-lease", "soon"], 2, "'soon' is not a duration"),
        (["--audit-every", "0"], 2, "audit_every_s = 0"),
        (["--dead-retention", "30y"], 2, "'30y' is not a duration"),
        (["--dead-retention", "9999w"], 2, "dead_retention_s ="),
        (["--event-retention", "-1"], 2, "'-1' is not a duration"),
        (["--on-minority", "panic"], 2, "'panic' is not one of"),
        (["--zone", "rack 7"], 2, "zone name 'rack 7' is not allowed"),
        (["--name", "../x"], 2, "supervisor name '../x' is not allowed"),
        (["--health-port", "99999"], 2, "99999 is not in the range"),
        (["--log-level", "loud"], 2, "'loud' is not one of"),
        (["--lease", "3s"], 2, "No such option"),
        (["now"], 2, "unexpected extra argument (now). Try: "),
    ],
)
def test_bad_options_are_refused(
    shell: Shell, stored: Stored, words: list[str], code: int, said: str
) -> None:
    """Nothing is stored, and the error has the valid values."""
    before = stored()

    result = shell("supervisor", *words)

    assert result.exit_code == code
    assert said in result.stderr
    assert stored() == before


def test_a_hidden_option_is_not_suggested(shell: Shell) -> None:
    """It is for the spawner, and the help does not explain it."""
    assert "--spawner-fds" not in shell("supervisor", "--spawner").stderr


def test_used_port_is_refused(shell: Shell, stored: Stored) -> None:
    """The supervisor does not take part in the election."""
    before = stored()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])

        result = shell("supervisor", "--health-port", port)

    assert result.exit_code == 2
    assert f"Health checks cannot be served at 127.0.0.1:{port}" in result.stderr
    assert stored() == before


def test_options_and_variables_reach_the_supervisor(shell: Shell, client: Client) -> None:
    """SIGTERM ends it and removes it from the list."""
    process = subprocess.Popen(
        [sys.executable, "-m", "coordq", "supervisor", "--zone", "rack-7", "--name", "sam"],
        env={
            **os.environ,
            **shell.environment,
            "COORDQ_SUPERVISOR_LEADER_LEASE": "2s",
            "COORDQ_SUPERVISOR_DEAD_RETENTION": "30d",
            "COORDQ_SUPERVISOR_ON_MINORITY": "continue",
            "COORDQ_SUPERVISOR_LOG_FORMAT": "json",
        },
        stderr=subprocess.PIPE,
        text=True,
    )
    try:
        (seen,) = wait_until(lambda: leadership(client).supervisors)
        process.send_signal(signal.SIGTERM)
        _, said = process.communicate(timeout=60)
    finally:
        process.kill()
        process.wait()

    assert process.returncode == 0
    assert (seen.info["zone"], seen.name.partition(".")[0]) == ("rack-7", "sam")
    assert seen.info["settings"] == {
        "lease_s": 2,
        "on_minority": "continue",
        "audit_every_s": 60,
        "dead_retention_s": 30 * 86_400,
        "event_retention_s": 0,
        "stuck_after_s": 300,
    }
    assert (leadership(client).leader, leadership(client).supervisors) == (None, ())
    assert f'"supervisor": "{seen.name}"' in said


def leadership(client: Client) -> LeadershipStatus:
    """The leader and the other supervisors."""
    return client.engine.run(get_leader())
