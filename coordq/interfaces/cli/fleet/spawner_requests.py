"""Sends commands to the process of `coordq fleet up`, and waits for their results."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from math import inf
from typing import Any, Final

from coordq import errors
from coordq.base.clock import monotonic
from coordq.base.json_fields import read_json
from coordq.engine import keys
from coordq.engine.sync_engine import Engine
from coordq.errors import CoordqError, NotFound, WaitTimeout
from coordq.fleet.supervisor.spawner_registry import list_spawners, send_spawner_command
from coordq.work.worker.remote_commands import reply_inbox_name

BLOCK_S: Final = 2.0
"""How long to wait for a reply before checking that the fleet is still running."""


def send_fleet_command(
    engine: Engine,
    command: dict[str, Any],
    *,
    fleet: str,
    timeout_s: float | None,
    on_progress: Callable[[str], None],
) -> tuple[str, str]:
    """Sends a command, and returns the name of the fleet and the result.

    Args:
        engine: The connection to Redis.
        command: The action under the key `do`, and its arguments.
        fleet: The name of the fleet. It may be empty if only one runs.
        timeout_s: How long to wait, or None for no limit.
        on_progress: Called with each message that comes before the result.

    Raises:
        NotFound: The fleet does not run (`fleet-not-found`).
        WaitTimeout: The fleet is still working on the command.
        CoordqError: The command has failed.
    """
    name = _fleet_name(engine, fleet)
    command_id = secrets.token_hex(8)
    if not engine.run(send_spawner_command(name, {**command, "id": command_id})):
        raise _fleet_ended(name)
    deadline = inf if timeout_s is None else monotonic() + timeout_s
    key = keys.inbox(keys.root(engine.namespace, 0), reply_inbox_name(command_id))
    while True:
        block_s = min(BLOCK_S, max(0.01, deadline - monotonic()))
        reply = engine.execute(0, "BLPOP", key, f"{block_s:.3f}", timeout_s=block_s)
        if reply is None:
            if all(facts.get("name") != name for facts in engine.run(list_spawners())):
                raise _fleet_ended(name)
            if monotonic() >= deadline:
                raise WaitTimeout(
                    f"The fleet {name!r} has not finished the command after {timeout_s:g} s; it "
                    "continues. See its state with coordq fleet status.",
                    fleet=name,
                )
            continue
        _, encoded = reply
        answer = read_json(encoded)
        assert isinstance(answer, dict), "only the fleet knows the random name of this key"
        if answer.get("say") == "progress":
            on_progress(str(answer["text"]))
        elif answer.get("say") == "done":
            return name, str(answer["text"])
        else:
            code = str(answer.get("code", CoordqError.code))
            raise errors.from_code(code, str(answer.get("message")))


def _fleet_name(engine: Engine, fleet: str) -> str:
    """Returns the name of the fleet to control. Raises NotFound (fleet-not-found)."""
    names = [str(facts["name"]) for facts in engine.run(list_spawners()) if facts.get("name")]
    if not names:
        message = "No fleet runs in this namespace: start one with coordq fleet up."
        raise NotFound(message, code="fleet-not-found")
    if fleet and fleet not in names:
        message = f"No fleet {fleet!r} runs; there are: {', '.join(names)}."
    elif not fleet and len(names) > 1:
        message = f"Several fleets run: {', '.join(names)}. Select one with --name."
    else:
        return fleet or names[0]
    raise NotFound(message, code="fleet-not-found", fleets=names)


def _fleet_ended(name: str) -> NotFound:
    text = f"The fleet {name!r} ended before it answered; its workers finish their running tasks."
    return NotFound(text, code="fleet-not-found", fleet=name)
