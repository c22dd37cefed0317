"""Pings all agents, for both clients."""

from __future__ import annotations

import secrets
from typing import Any, Final

from coordq.client.operations import agents
from coordq.client.operations.operation import Operation, RedisCommand
from coordq.clock import monotonic
from coordq.engine import keys
from coordq.errors import InvalidOption
from coordq.fleet.agents import ping
from coordq.fleet.agents.directory import ALL_STATES, AgentQuery, Directory
from coordq.fleet.agents.ping import AgentPing, PingRound
from coordq.json_fields import read_json
from coordq.number_validation import is_number
from coordq.stored_data import READ_ERRORS, log_unreadable

TIMEOUT_MAX_S: Final = 60.0


def ping_agents(
    namespace: str, directory: Directory, timeout: float
) -> Operation[tuple[AgentPing, ...]]:
    """Sends a ping to each worker, and waits until all agents have answered or the timeout is over.

    Raises InvalidOption.
    """
    if not is_number(timeout, 0, TIMEOUT_MAX_S) or timeout == 0:
        raise InvalidOption(
            f"timeout={timeout!r}: give seconds up to {TIMEOUT_MAX_S:g}.", option="timeout"
        )
    yield from agents.update_directory(directory, afresh=True)
    views = sorted(directory.find(AgentQuery(states=ALL_STATES)), key=lambda view: view.name)
    root, ping_id, pings = keys.root(namespace, 0), secrets.token_hex(8), PingRound()
    for worker in sorted({name for view in views for name in view.workers}):
        pings.add_worker(worker, monotonic())
        inbox = keys.inbox(root, worker)
        yield RedisCommand(0, ("RPUSH", inbox, ping.ping_command(ping_id)))
        yield RedisCommand(0, ("EXPIRE", inbox, ping.PING_TTL_S))
    deadline, answers = monotonic() + timeout, keys.inbox(root, ping.answers(ping_id))
    while not pings.complete and (left_s := deadline - monotonic()) > 0:
        block_s = max(0.01, left_s)
        reply: Any = yield RedisCommand(0, ("BLPOP", answers, f"{block_s:.3f}"), timeout_s=block_s)
        if reply is not None:
            try:
                pings.add_reply(read_json(reply[1]), monotonic())
            except READ_ERRORS as error:
                log_unreadable("a reply to ping", ping_id, error)
    return pings.result(views)
