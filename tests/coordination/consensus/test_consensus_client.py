"""`client.consensus` in programs: settings, bad input, threads, forks, Ctrl-C, closing."""

from __future__ import annotations

import asyncio
import gc
import re
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import coordq
from coordq import ConsensusGroup
from coordq.base import settings
from coordq.errors import (
    ClientClosed,
    CoordqError,
)
from coordq.testing import run_burst
from tests.coordination.consensus.stand_in_etcd import StandInEtcd
from tests.coordination.consensus.stand_in_etcd import stand_in as stand_in  # noqa: PLC0414 - a fixture
from tests.pages import read_page
from tests.raising import raises_code
from tests.servers import Server
from tests.waiting import wait_until, wait_until_async

one_store = pytest.mark.parametrize("store_kind", ["redis"], indirect=True)

BAD_INPUTS = [
    ("coordq.connect(consensus='redis://a')", "invalid-url", "etcd://"),
    ("coordq.connect_async(consensus=5)", "invalid-url", "not int"),
    ("c.group('eu', consensus='')", "invalid-url", "etcd://"),
    ("coordq.connect_consensus(namespace='a/b')", "invalid-name", "namespace name 'a/b'"),
    ("c.with_timeout(0)", "invalid-time", "more than 0 seconds"),
    ("c.group('a/b')", "invalid-name", "group name 'a/b'"),
    ("c.get('a b')", "invalid-name", "key name 'a b'"),
    ("c.list(None)", "invalid-name", "key name None"),
    ("c.watch('k', after=-1)", "invalid-option", "after=-1"),
    ("c.set('k', 1, if_version=True)", "invalid-option", "if_version=True"),
    ("c.update('k', 5)", "invalid-option", "not callable"),
    ("away.set('k', float('nan'))", "invalid-value", "'k' is not JSON"),
    ("away.set('k', 1, if_version=-1)", "invalid-option", "if_version"),
    ("away.set('k', b'x')", "invalid-value", "bytes"),
    ("away.set('k', chr(0xD800))", "invalid-value", "surrogates"),
    ("away.set('k', {1: 2})", "invalid-value", "strings as dict keys"),
    ("away.set('k', [(1, 2)])", "invalid-value", "lists for tuples"),
    ("away.set('k', 'x' * 10**6)", "payload-too-large", "1,000,002 bytes"),
    ("c.lead('job', lease=10_000).__enter__()", "invalid-time", "0.1 to 3600 seconds"),
    ("c.lead('job', timeout=-1).__enter__()", "invalid-time", "timeout=-1"),
    ("c.lead('job', holder='').__enter__()", "invalid-name", "holder name ''"),
    ("c.lead('job', epoch_floor=2**63).__enter__()", "invalid-option", "epoch_floor="),
    ("c.log('')", "invalid-name", "log name ''"),
    ("c.log('l').append({'a': 1})", "invalid-value", "takes a list"),
    ("c.log('l').append([])", "invalid-value", "one or more"),
    ("c.log('l').read(timeout=1)", "invalid-option", "add follow=True"),
    ("c.log('l').trim(through=None)", "invalid-option", "through=None"),
    ("c.remove_voters(['a:1'])", "invalid-option", "'HOST:PORT'"),
]


@pytest.mark.parametrize(("call", "code", "message"), BAD_INPUTS)
def test_bad_input_is_refused_before_a_request(call: str, code: str, message: str) -> None:
    """No store runs here."""
    with coordq.connect_consensus() as c:
        away = c.group("g", consensus="etcd://127.0.0.1:1,127.0.0.1:2,127.0.0.1:3")
        with pytest.raises(CoordqError, match=re.escape(message)) as raised:
            eval(call, {"coordq": coordq, "c": c, "away": away})  # noqa: S307 - from the table

    assert raised.value.code == code


def test_etcd_works_while_the_redis_of_the_queue_is_down(
    new_server: Callable[..., Server],
    etcd_url: str,
    namespace: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """That is when it is needed most. Both ways to open it find the same namespace."""
    server = new_server()
    monkeypatch.setenv("COORDQ_URL", f"{server.url}?ns={namespace}")
    monkeypatch.setenv("COORDQ_CONSENSUS", etcd_url)
    with coordq.connect() as client:
        server.kill9()
        with client.consensus.lead("job") as term, coordq.connect_consensus() as alone:
            client.consensus.set("k", term.epoch)

            assert alone.get("k").value == term.epoch


@one_store
def test_event_loops_may_share_the_async_client(
    persistent_url: str, store_url: str | None, namespace: str
) -> None:
    """Each gets connections of its own."""

    async def connect() -> coordq.AsyncClient:
        return await coordq.connect_async(persistent_url, namespace=namespace, consensus=store_url)

    async def use() -> list[int]:
        async with client.consensus.lead("job", lease=3600, timeout=60):
            entry = await client.consensus.update("k", lambda n: n + 1, default=0)
            await client.consensus.log("l").append([entry.value])
        return [entry.value async for entry in client.consensus.log("l").read()]

    client = asyncio.run(connect())

    assert [asyncio.run(use()), asyncio.run(use())] == [[1], [1, 2]]
    asyncio.run(client.close())


def test_close_resigns_wakes_waiters_and_ends_the_thread(
    consensus: ConsensusGroup, store_url: str | None, namespace: str
) -> None:
    """Nothing of a closed client goes on, and nobody hangs on it."""
    before = set(threading.enumerate())
    own = coordq.connect_consensus(store_url, namespace=namespace)
    assert set(threading.enumerate()) <= before
    with ThreadPoolExecutor(1) as threads, own.lead("job", lease=3600) as term:
        watcher = threads.submit(lambda: list(own.watch("k", after=0)))
        own.get("k")
        own.close()

        assert not term.is_valid
        assert isinstance(watcher.exception(60), ClientClosed)
    assert set(threading.enumerate()) <= before
    assert consensus.leader("job") is None
    with pytest.raises(ClientClosed):
        own.get("k")


@pytest.mark.long
@one_store
def test_a_forgotten_client_leaves_no_thread(store_url: str | None) -> None:
    """Programs connect for each request, and do not always close."""
    before = set(threading.enumerate())
    coordq.connect_consensus(store_url).get("k")
    gc.collect()

    wait_until(lambda: set(threading.enumerate()) <= before)


FORK_AND_INTERRUPT = """
import os, signal, sys, coordq
with coordq.connect_consensus(sys.argv[1] or None, namespace=sys.argv[2]) as consensus:
    with consensus.lead("job", lease=3600) as term:
        if os.fork() == 0:
            consensus.set("child-leads", term.is_valid)
            sys.exit()
        os.wait()
        print(consensus.get("child-leads").value, consensus.leader("job").epoch == term.epoch)
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        try:
            signal.setitimer(signal.ITIMER_REAL, 0.1)
            with consensus.lead("job", lease=3600):
                print("two leaders")
        except KeyboardInterrupt:
            print(term.is_valid)
    with consensus.lead("job", timeout=60):
        print("the interrupted campaign has ended")
"""


@pytest.mark.long
def test_neither_a_fork_nor_ctrl_c_disturbs_a_term(store_url: str | None, namespace: str) -> None:
    """The child can use the client, does not lead, and does not resign for its parent."""
    python = [sys.executable, "-Wignore::DeprecationWarning"]  # about a fork beside a thread
    command = [*python, "-c", FORK_AND_INTERRUPT, store_url or "", namespace]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)

    assert done.stderr == ""
    assert done.stdout == "False True\nTrue\nthe interrupted campaign has ended\n"


HANDLERS = """
from coordq import Agent, Context
agent = Agent("a")

@agent.task()
async def on_loop(ctx: Context):
    await ctx.client.consensus.set("on_loop", 1)

@agent.task()
def in_thread(ctx: Context):
    ctx.client.consensus.set("in_thread", 1)

@agent.task(isolation="process")
def isolated(ctx: Context):
    ctx.client.consensus.set("isolated", 1)
"""


@pytest.mark.long
def test_handlers_get_the_store_of_their_worker(
    persistent_url: str, store_url: str | None, namespace: str, tmp_path: Path
) -> None:
    """Wherever they run."""
    store = {"COORDQ_CONSENSUS": store_url} if store_url else {}
    (tmp_path / "tasks.py").write_text(HANDLERS)
    url, names = f"{persistent_url}?ns={namespace}", ["in_thread", "isolated", "on_loop"]
    with coordq.connect(url, consensus=store_url) as client:
        for name in names:
            client.tasks.enqueue(name)
        subprocess.run(
            [sys.executable, "-m", "coordq", "worker", "tasks.py", "--burst", "--processes", "1"],
            cwd=tmp_path,
            env=settings.environment(COORDQ_URL=url, **store),
            timeout=120,
            check=True,
        )

        assert [entry.key for entry in client.consensus.list()] == names


@pytest.mark.integration
def test_a_worker_in_a_test_gets_the_store_of_its_client(
    persistent_url: str, store_url: str | None, namespace: str
) -> None:
    """It needs no environment variable."""
    agent = coordq.Agent("a")

    @agent.task()
    async def write(ctx: coordq.Context) -> None:
        await ctx.client.consensus.set("k", 1)

    with coordq.connect(persistent_url, namespace=namespace, consensus=store_url) as client:
        client.tasks.enqueue("write")
        run_burst(client, agent)

        assert client.consensus.get("k")


@one_store
def test_the_examples_of_the_guide_run(
    persistent_url: str, store_url: str | None, namespace: str
) -> None:
    """In their order, as a reader would paste them."""
    guide = read_page("teams/consensus")
    code = "\n".join(re.findall(r"```python\n(.*?)```", guide, re.DOTALL))
    with coordq.connect(persistent_url, namespace=namespace, consensus=store_url) as client:
        exec(code, {"client": client})  # noqa: S102 - our own page

        assert client.consensus.log("releases").last_index() == 3


async def test_closing_interrupts_a_call_which_differs_from_cancelling_it(
    stand_in: StandInEtcd,
) -> None:
    """The caller that was not cancelled gets an error, and so does each later call."""
    stand_in.fail("etcdserver: no leader", "range")
    async with coordq.connect_consensus_async(stand_in.url, timeout=60) as consensus:
        cancelled, interrupted = (asyncio.create_task(consensus.get("k")) for _ in range(2))
        await wait_until_async(lambda: stand_in.sent("range"))
        cancelled.cancel()
        with pytest.raises(asyncio.CancelledError):
            await cancelled

    for call in (interrupted, consensus.get("k")):
        with raises_code("client-closed"):
            await call
