"""Tests that claims load their inputs and saved state together, in one request."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import pytest

from coordq import Client, connect
from coordq.base.ids import new_id
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine, open_async_engine
from coordq.errors import UnrecognizedData, is_error
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.result_refs import attach_inputs
from coordq.work.worker.child.running.input_loader import InputLoader, needs_inputs
from tests.claims import claim_of
from tests.servers import Server


def succeeded(client: Client, amount: int) -> list[str]:
    """Create tasks that succeeded; the result of each is its number."""
    root, ids = keys.root(client.namespace, 0), [new_id() for _ in range(amount)]
    for number, one in enumerate(ids):
        record = f"s3 7 1 0 1 - - -\ndefault n\n{{}}\n{number}"
        client.engine.execute(0, "SET", keys.task(root, one), record)
    return ids


def claim_with_inputs(inputs: dict[str, Any], **args: Any) -> Claim:
    """Return a claim of a task whose arguments come from other tasks."""
    return claim_of("n", args=attach_inputs(json.dumps(args).encode(), inputs))


def claim_with_state(client: Client, **fields: str) -> Claim:
    """Return a claim of a task that has saved these fields."""
    claim = replace(claim_of("n"), has_checkpoint=True)
    key = keys.checkpoint(keys.root(client.namespace, 0), claim.id)
    flat = [word for name, text in fields.items() for word in (name.replace("_", ":"), text)]
    client.engine.execute(0, "HSET", key, *flat)
    return claim


def loaded(client: Client, claims: list[Claim]) -> list[Any]:
    """Load the inputs of all claims at once; returns the claims, or the errors."""

    async def run() -> list[Any]:
        async with await open_async_engine(
            client.engine.address.url, namespace=client.namespace
        ) as engine:
            return await _load(engine, claims)

    return asyncio.run(run())


async def _load(engine: AsyncEngine, claims: list[Claim]) -> list[Any]:
    loader = InputLoader(engine)
    loads: list[Awaitable[Claim]] = [loader.load(claim) for claim in claims]
    return await asyncio.gather(*loads, return_exceptions=True)


def calls(client: Client, command: str) -> int:
    """Return how often the server has executed a command."""
    stats = client.engine.execute(0, "INFO", "commandstats").decode()
    lines = [line for line in stats.splitlines() if line.startswith(f"cmdstat_{command}:")]
    return int(lines[0].split("calls=")[1].split(",")[0]) if lines else 0


@pytest.mark.integration
def test_inputs_of_many_claims_are_loaded_with_one_request(
    new_server: Callable[..., Server],
) -> None:
    """Each of the hundred claims needs the same hundred results."""
    with connect(new_server().url) as client:
        parents = succeeded(client, 100)
        claims = [claim_with_inputs({"parts": parents}, me=me) for me in range(100)]
        before = calls(client, "mget")

        found = loaded(client, claims)

        assert calls(client, "mget") - before == 1
    assert {one.args for one in found} == {
        b'{"me":%d,"parts":[%s]}' % (me, b",".join(b"%d" % n for n in range(100)))
        for me in range(100)
    }


def test_missing_input_affects_only_the_task_that_needs_it(client: Client) -> None:
    """Other claims are loaded, whatever is missing or unreadable."""
    (parent,), gone = succeeded(client, 1), new_id()
    fine = claim_with_state(client, state='{"at":3}', wait="{}", until="5")
    unreadable = claim_with_state(client, state="not JSON")
    claims = [
        claim_with_inputs({"n": gone}),
        unreadable,
        fine,
        claim_with_inputs({"n": parent}),
    ]

    missing, invalid, with_state, with_input = loaded(client, claims)

    assert is_error(missing, "input-not-found")
    assert isinstance(invalid, UnrecognizedData)
    assert with_state.saved_state.state == {"at": 3}
    assert with_input.args == b'{"n":0}'


def test_plain_task_needs_no_inputs() -> None:
    """It must not cost a round trip."""
    assert not needs_inputs(claim_of("n", text="from"))
    assert needs_inputs(claim_with_inputs({"page": "a" * 22}))
    assert needs_inputs(replace(claim_of("n"), has_checkpoint=True))


def test_large_saved_states_are_read_completely(client: Client) -> None:
    """A step on a missed page would keep the chunks of its failed attempt."""
    fields = {f'o_"step#{number}"': "1" for number in range(2000)}
    claims = [claim_with_state(client, **fields) for _ in range(2)]

    assert [len(claim.saved_state.emitters) for claim in loaded(client, claims)] == [2000, 2000]
