"""Runs lost-reply cases: a script that is repeated after a lost reply must have no second effect.

A case prepares a shard, and returns a call and a check that the call had exactly one effect. The
proxy drops the reply once; the sync and the async engine both repeat the call by themselves.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Protocol

from coordq.engine import scripts
from coordq.engine.async_engine import open_async_engine
from coordq.engine.call import Argument, Call
from coordq.engine.sync_engine import Engine, open_engine
from tests.proxy import LossyProxy

Cases = Mapping[str, Callable[[Any], tuple[Call[Any], Callable[[Any], None]]]]
"""Cases by name. Each takes a shard, and returns a call and the check of its effect."""


class ShardProtocol(Protocol):
    """Direct access to one shard: a ShardClient or a BusShard."""

    engine: Engine

    def execute(self, *words: Argument) -> Any:
        """Run a Redis command."""

    def keys_of_shard(self) -> Iterable[Any]:
        """All keys of the shard."""


def drop_next_reply(shard: ShardProtocol, proxy: LossyProxy, call: Call[Any]) -> None:
    """Drop the next reply of the script. It is loaded first, or that reply would be NOSCRIPT."""
    script = scripts.load(call.script)
    shard.execute("SCRIPT", "LOAD", script.source)
    proxy.drop_reply(script.sha.encode())


def run_sync(url: str, namespace: str, call: Call[Any]) -> Any:
    """Run the call in a new sync engine."""
    with open_engine(url, namespace=namespace) as engine:
        return engine.run(call)


def run_async(url: str, namespace: str, call: Call[Any]) -> Any:
    """Run the call in a new async engine."""

    async def run() -> Any:
        async with await open_async_engine(url, namespace=namespace) as engine:
            return await engine.run(call)

    return asyncio.run(run())


ENGINES = {"sync": run_sync, "async": run_async}


def assert_one_effect(
    cases: Cases, name: str, shard: ShardProtocol, proxy: LossyProxy, kind: str
) -> None:
    """Run the call of a case, drop its reply once, and check the result."""
    call, check = cases[name](shard)
    drop_next_reply(shard, proxy, call)

    answer = ENGINES[kind](proxy.url, shard.engine.namespace, call)

    assert proxy.dropped == 1
    check(answer)


def all_calls(cases: Cases, shard: ShardProtocol) -> Iterator[Call[Any]]:
    """The call of each case, each on an empty shard."""
    for build in cases.values():
        shard.execute("UNLINK", "-", *shard.keys_of_shard())
        yield build(shard)[0]


def uncovered_scripts(cases: Cases, shard: ShardProtocol, *folders: str) -> set[str]:
    """Scripts in these Lua folders that have no case, and scripts outside them that have one."""
    covered = {call.script for call in all_calls(cases, shard)}
    return covered ^ {name for name in scripts.names() if name.split("/")[0] in folders}
