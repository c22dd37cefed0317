"""Runs lost-reply cases: a script that is repeated after a lost reply must have no second effect.

A case prepares a shard, and returns a call and a check that the call had exactly one effect. The
proxy drops the reply once; the sync and the async engine both repeat the call by themselves.
That repeat comes at once. With `late_repeat`, time passes and others go on before it comes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Protocol

import pytest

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


def age_keys(shard: ShardProtocol, by_ms: int) -> None:
    """Bring the expiry of all keys closer, as if that time had passed."""
    for key in list(shard.keys_of_shard()):
        left_ms = shard.execute("PTTL", key)
        if left_ms >= 0:
            shard.execute("PEXPIRE", key, left_ms - by_ms)


@contextmanager
def late_repeat(
    shard: ShardProtocol, proxy: LossyProxy, script: str, meanwhile: Callable[[], object]
) -> Iterator[None]:
    """Lose the script's next reply in the block. Before the repeat, `meanwhile` and 10 s go by."""
    is_done = False

    def go_on() -> None:
        nonlocal is_done
        meanwhile()
        age_keys(shard, 10_000)
        is_done = True

    shard.execute("SCRIPT", "LOAD", scripts.load(script).source)
    proxy.drop_reply(scripts.load(script).sha.encode(), meanwhile=go_on)
    yield
    assert is_done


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


def on_each_engine(cases: Cases) -> pytest.MarkDecorator:
    """Gives a test `name` and `kind`. The engines are twins, so few async cases are quick."""
    rows = [
        pytest.param(
            name, kind, marks=pytest.mark.integration if kind == "async" and at % 16 else ()
        )
        for at, name in enumerate(cases)
        for kind in ENGINES
    ]
    return pytest.mark.parametrize(("name", "kind"), rows)


def assert_one_effect(
    cases: Cases, name: str, shard: ShardProtocol, proxy: LossyProxy, kind: str
) -> None:
    """Run the call of a case, drop its reply once, and check the result."""
    call, check = cases[name](shard)
    drop_next_reply(shard, proxy, call)

    answer = ENGINES[kind](proxy.url, shard.engine.namespace, call)

    assert proxy.dropped == 1
    check(answer)


def assert_receipts_suffice(cases: Cases, shard: ShardProtocol, proxy: LossyProxy) -> None:
    """Check the scripts that run once: a late repeat writes nothing, even if all data has gone."""

    def data_keys() -> list[Any]:
        kept = ("receipt:", "meta", "marks")  # the engine's own
        return [key for key in shard.keys_of_shard() if not any(kind in str(key) for kind in kept)]

    def delete_data() -> None:
        shard.execute("UNLINK", "-", *data_keys())

    with open_engine(proxy.url, namespace=shard.engine.namespace) as engine:
        for call in all_calls(cases, shard):
            if scripts.load(call.script).runs_once:
                engine.greet()  # or the lost reply could be the complaint about an empty shard
                first_page = Call(call.script, call.shard, call.args, lambda reply: reply)
                with late_repeat(shard, proxy, call.script, delete_data):
                    engine.run(first_page)
                assert data_keys() == [], call.script


def all_calls(cases: Cases, shard: ShardProtocol) -> Iterator[Call[Any]]:
    """The call of each case, each on an empty shard."""
    for build in cases.values():
        shard.execute("UNLINK", "-", *shard.keys_of_shard())
        yield build(shard)[0]


def uncovered_scripts(cases: Cases, shard: ShardProtocol, *folders: str) -> set[str]:
    """Scripts in these Lua folders that have no case, and scripts outside them that have one."""
    covered = {call.script for call in all_calls(cases, shard)}
    return covered ^ {name for name in scripts.names() if name.split("/")[0] in folders}
