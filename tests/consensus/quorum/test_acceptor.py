"""Tests the scripts of a voter against the acceptor of the models."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Any

import pytest
import redis

from coordq.consensus.caspaxos import Ballot
from coordq.engine import scripts
from coordq.engine.consensus.voter_keys import ROOT
from tests.consensus.quorum.model import Acceptor
from tests.consensus.quorum.voters import run_script
from tests.servers import Server

BALLOTS = [
    Ballot(1, 9, 2**64 - 2),
    Ballot(1, 9, 2**64 - 1),
    Ballot(1, 10, 2**64 - 2),
    Ballot(2, 1, 0),
]
"""Lua's numbers cannot tell the first two apart; the third is the successor of the first."""
Request = tuple[str, str, int, Ballot]


@pytest.fixture
def server(each_binary: Path) -> Iterator[Server]:
    with Server(each_binary) as started:
        run_script(started, "identify", "a")
        yield started


def model_step(acceptor: Acceptor, request: Request) -> tuple[Acceptor, bytes]:
    script, voter, generation, ballot = request
    checked = acceptor.check_identity(voter, generation)
    if checked is None:
        return acceptor, b"outdated" if voter == acceptor.id else b"wrong-identity"
    steps = {
        "prepare": checked.prepare(ballot),
        "accept": checked.accept(ballot, b"of " + ballot.encode()),
    }
    after = steps.get(script, checked)
    return after or checked, b"ok" if after else b"rejected"


def lua_arguments(request: Request) -> tuple[Any, ...]:
    script, voter, generation, ballot = request
    digits = ballot.encode()
    rest: dict[str, tuple[Any, ...]] = {
        "read": ("r", -1),
        "list_registers": ("-", "+", 10),
        "prepare": ("r", digits),
        "accept": ("r", digits, ballot.successor().encode(), b"of " + digits),
    }
    return (
        scripts.load(f"voter/{script}").source,
        1,
        ROOT,
        voter,
        "g",
        generation,
        "[]",
        *rest[script],
    )


def lua_run(client: redis.Redis, requests: list[Request]) -> tuple[Acceptor, Any]:
    """Sends requests to a new voter; returns its state and its last reply."""
    pipeline = client.pipeline(transaction=False)
    pipeline.flushall()
    pipeline.hset(f"{ROOT}identity", mapping={"id": "a", "group": "g", "generation": 1})
    for request in requests:
        pipeline.eval(*lua_arguments(request))
    pipeline.hget(f"{ROOT}identity", "generation")
    pipeline.hmget(f"{ROOT}register:r", ["promised", "accepted", "state"])
    *_, reply, generation, (promised, accepted, state) = pipeline.execute()
    return Acceptor(
        "a", int(generation), Ballot.decode(promised), Ballot.decode(accepted), state or b""
    ), reply


def test_the_lua_equals_the_model_in_every_state_for_every_request(server: Server) -> None:
    """What the models prove holds for the product only if this does. Repeats are among them."""
    requests: list[Request] = [
        *product(("prepare", "accept"), "a", (1, 2), BALLOTS),
        *product(("read", "list_registers"), "a", (1, 2), BALLOTS[:1]),
        *product(("prepare", "accept"), "b", (2,), BALLOTS[-1:]),
    ]
    paths: dict[Acceptor, list[Request]] = {Acceptor("a"): []}
    todo = list(paths)
    with redis.Redis(host="127.0.0.1", port=server.port, protocol=2) as client:
        while todo:
            before = todo.pop(0)
            for request in requests:
                expected, word = model_step(before, request)
                path = [*paths[before], request]
                actual, reply = lua_run(client, path)

                assert (actual, reply[0]) == (expected, word), path
                if word == b"ok" and request[0] in {"read", "prepare"}:
                    assert (Ballot.decode(reply[2]), reply[3]) == (before.accepted, before.state)
                if word == b"ok" and request[0] == "list_registers":
                    assert bool(reply[1]) == bool(before.state)
                if expected not in paths:
                    paths[expected] = path
                    todo.append(expected)
    assert len(paths) > 20


def test_every_script_checks_id_group_and_generation(server: Server) -> None:
    """One script without the check would let an empty or a foreign server count."""
    run_script(server, "configure", "a", "g", 2, "second")
    names = {name[6:] for name in scripts.names() if name.startswith("voter/")} - {"identify"}

    for name in names:
        assert run_script(server, name, "b", "g", 3, "") == [b"wrong-identity"]
        assert run_script(server, name, "a", "h", 3, "") == [b"wrong-identity"]
        assert run_script(server, name, "a", "g", 1, "") == [b"outdated", b"second"]
    assert run_script(server, "identify", "b") == [b"a", b"second"]
    server.ask("FLUSHALL")
    for name in names:
        assert run_script(server, name, "a", "g", 2, "") == [b"wrong-identity"]
    assert server.ask("DBSIZE") == 0


def test_the_committed_state_only_moves_forward(server: Server) -> None:
    """Commits arrive late, twice, and before or after their accept."""

    def committed_after(script: str, *args: Any) -> Any:
        for _ in range(2):
            run_script(server, script, "a", "g", 1, "", "r", *args)
        *_, state, committed = run_script(server, "read", "a", "g", 1, "", "r", -1)
        return state if committed == 1 else committed

    assert committed_after("accept", 1, 2, "one") == b""
    assert committed_after("commit", 1, "one") == b"one"
    assert committed_after("accept", 2, 3, "never") == b"one"
    assert committed_after("commit", 3, "three") == b"three"
    assert committed_after("accept", 3, 4, "two") == b"three"
    assert committed_after("commit", 2, "two") == b"three"
    assert committed_after("mark_contended", 8) == b"three"
