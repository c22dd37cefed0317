"""Threads and forked processes can share one client."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from multiprocessing import get_context

import pytest

import coordq
from coordq import Client
from coordq.errors import InvalidOption, is_error
from tests.servers import Server
from tests.work.manual_worker import claim_task, succeed

pytestmark = [
    pytest.mark.integration,
]


def test_threads_share_a_client(client: Client) -> None:
    """Twenty threads at once: each call has a connection of its own while it lasts."""
    start = threading.Barrier(20)

    def enqueue(thread: int) -> list[str]:
        start.wait(60)
        return [client.tasks.enqueue("job", {"at": [thread, n]}).id for n in range(50)]

    with ThreadPoolExecutor(20) as threads:
        ids = [task_id for one in threads.map(enqueue, range(20)) for task_id in one]

    assert len(set(ids)) == 1_000
    assert client.queues.get("default").ready == 1_000


def test_an_error_in_one_thread_leaves_the_others_alone(client: Client) -> None:
    """Refused calls and good ones mixed: each gets its own answer."""

    def enqueue(number: int) -> bool:
        try:
            client.tasks.enqueue("job", delay=-1 if number % 2 else 0)
        except InvalidOption as error:
            if not is_error(error, "invalid-time"):
                raise
            return False
        return True

    with ThreadPoolExecutor(8) as threads:
        taken = list(threads.map(enqueue, range(200)))

    assert taken == [number % 2 == 0 for number in range(200)]
    assert client.queues.get("default").ready == 100


def _forked(client: Client, amount: int) -> None:
    for number in range(amount):
        client.tasks.enqueue("job", {"pid": os.getpid(), "n": number})


@pytest.mark.forks
def test_a_client_works_on_both_sides_of_a_fork(client: Client) -> None:
    """Pre-forking servers connect first and fork later: replies must not get mixed up."""
    client.tasks.enqueue("job")
    context = get_context("fork")
    children = [context.Process(target=_forked, args=(client, 100)) for _ in range(3)]
    for child in children:
        child.start()
    _forked(client, 100)
    for child in children:
        child.join(60)

    assert [child.exitcode for child in children] == [0, 0, 0]
    assert client.queues.get("default").ready == 401


FORK_DURING_FIRST_USE = """
import os, signal, sys, threading, coordq
client = coordq.connect(sys.argv[1])
importing, forking = threading.Event(), threading.Event()

def pause_import(event, _):
    if event == "import" and threading.current_thread() is not threading.main_thread():
        importing.set()
        forking.wait()

sys.addaudithook(pause_import)
os.register_at_fork(before=forking.set)
threading.Thread(target=lambda: client.tasks).start()
importing.wait()
if os.fork() == 0:
    signal.alarm(30)
    client.tasks.enqueue("job")
    os._exit(0)
sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
"""


@pytest.mark.long
def test_a_fork_during_the_first_use_of_a_feature_does_not_hang(url: str) -> None:
    """The child would wait for ever for an import that a thread of its parent had begun."""
    subprocess.run([sys.executable, "-c", FORK_DURING_FIRST_USE, url], timeout=120, check=True)


FORK_DURING_FIRST_CLIENT = """
import os, signal, sys, threading
from coordq import connect
from coordq.engine.redis_url import parse

if sys.argv[2] == "ctx.client":
    from coordq.work.worker.child.backend.context_clients import ContextClients
    clients = ContextClients(parse(sys.argv[1]), 1)
make = {"connect": lambda: connect(sys.argv[1]), "ctx.client": lambda: clients.get(False)}
importing, forking = threading.Event(), threading.Event()

def pause_import(event, args):
    if event == "import" and args[0] == sys.argv[3]:
        importing.set()
        forking.wait()

sys.addaudithook(pause_import)
os.register_at_fork(before=forking.set)
thread = threading.Thread(target=make[sys.argv[2]])
thread.start()
importing.wait()
if os.fork() == 0:
    signal.alarm(30)
    make[sys.argv[2]]().tasks.enqueue("job")
    os._exit(0)
thread.join()
sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
"""


@pytest.mark.parametrize(
    ("how", "module"),
    [
        ("connect", "redis.asyncio"),
        ("connect", "stringprep"),
        ("ctx.client", "coordq.engine.sync_engine"),
    ],
)
def test_a_fork_beside_the_first_sync_client_does_not_hang(url: str, how: str, module: str) -> None:
    """A worker imports it when a handler first needs it, and another handler may fork then."""
    command = [sys.executable, "-c", FORK_DURING_FIRST_CLIENT, url, how, module]

    subprocess.run(command, timeout=120, check=True)


LIST_UNGUARDED_IMPORTS = """
import asyncio, sys
from coordq import connect, connect_async
from coordq.base import features

class Finder:
    def find_spec(self, name, *_):
        if not features.loading.get()._is_owned():
            print(name)

async def use_async():
    async with connect_async(sys.argv[1]) as client:
        await client.tasks.enqueue("job")

loop = asyncio.new_event_loop()
loop.run_until_complete(asyncio.to_thread(int))
sys.meta_path.insert(0, Finder())
if sys.argv[2] == "async":
    loop.run_until_complete(use_async())
else:
    connect(sys.argv[1]).tasks.enqueue("job")
"""


@pytest.mark.long
@pytest.mark.parametrize("kind", ["sync", "async"])
def test_forks_wait_for_all_imports_of_the_first_enqueue(url: str, kind: str) -> None:
    """Python and redis-py import some modules lazily, and others in each release."""
    command = [sys.executable, "-c", LIST_UNGUARDED_IMPORTS, url, kind]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)

    assert done.stdout == ""


OUTLIVE_MAIN_THREAD = """
import sys, threading, coordq
client = coordq.connect(sys.argv[1])

def work():
    threading.main_thread().join()
    with client:
        print(client.consensus.set("k", 1).version)

threading.Thread(target=work).start()
"""


@pytest.mark.long
def test_a_thread_can_use_consensus_after_the_main_thread(
    new_server: Callable[..., Server],
) -> None:
    """Many programs only start their threads, and Python then shuts its thread pools down."""
    command = [sys.executable, "-c", OUTLIVE_MAIN_THREAD, new_server(appendonly="yes").url]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)

    assert (done.stdout, done.stderr) == ("1\n", "")


FORK_DURING_ASYNC_CONNECT = """
import asyncio, os, signal, sys, threading, coordq

importing, forking = threading.Event(), threading.Event()

def pause(event, args):
    is_module = event == "exec" and getattr(args[0], "co_filename", "").endswith("coordq/client.py")
    if is_module and not importing.is_set():
        importing.set()
        forking.wait()

async def connect():
    async with coordq.connect_async(sys.argv[1]):
        pass

coordq.connect_async  # The hooks of coordq must be registered first, so that they run last.
os.register_at_fork(before=forking.set)
sys.addaudithook(pause)
thread = threading.Thread(target=lambda: asyncio.run(connect()))
thread.start()
importing.wait()
if os.fork() == 0:
    signal.alarm(30)
    import coordq.client
    os._exit(0)
sys.exit(os.wait()[1] != 0)
"""


@pytest.mark.integration
def test_a_fork_waits_for_the_imports_of_the_first_async_connection(url: str) -> None:
    """The new process would hang on a module that the other thread was importing."""
    command = [sys.executable, "-c", FORK_DURING_ASYNC_CONNECT, url]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)

    assert done.returncode == 0, done.stderr


PARSE_DURING_IMPORT = """
import sys, threading, time
from coordq.engine.redis_url import parse

importing = threading.Event()

def slow_down(event, args):
    if event == "import" and args[0] == "redis.asyncio":
        importing.set()
        time.sleep(0.5)

sys.addaudithook(slow_down)
thread = threading.Thread(target=__import__, args=["redis"])
thread.start()
importing.wait()
parse(sys.argv[1])
thread.join()
"""


@pytest.mark.long
@pytest.mark.parametrize("address", ["redis://a?db=1", "rediss://a", "redis+sentinel://a/main"])
def test_a_url_is_read_while_another_thread_imports_redis(address: str) -> None:
    """One thread may call `connect` while another calls `connect_async`."""
    command = [sys.executable, "-c", PARSE_DURING_IMPORT, address]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)

    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.long
@pytest.mark.forks
def test_forked_processes_generate_different_ids() -> None:
    """Ids are unguessable and unique, also right after a fork."""
    first = coordq.new_id()
    context = get_context("fork")
    pipe, theirs = context.Pipe()
    child = context.Process(target=lambda: theirs.send([coordq.new_id() for _ in range(1_000)]))
    child.start()
    drawn = pipe.recv()
    child.join(60)

    mine = [coordq.new_id() for _ in range(1_000)]
    assert len({first, *drawn, *mine}) == 2_001


def _wait_in_child(client: Client, task_id: str) -> None:
    os._exit(0 if client.tasks.result(task_id, timeout=60) == "child" else 1)


@pytest.mark.long
@pytest.mark.forks
def test_parent_and_child_wait_for_their_own_results(client: Client) -> None:
    """Each process has its own reply list, despite the same client object and thread id."""
    ours, theirs = client.tasks.enqueue("job").id, client.tasks.enqueue("job").id
    context = get_context("fork")
    child = context.Process(target=_wait_in_child, args=(client, theirs))
    child.start()
    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(client.tasks.result, ours, timeout=60)
        succeed(client, claim_task(client), "parent")
        succeed(client, claim_task(client), "child")
        child.join(60)

        assert waiting.result(60) == "parent"
    assert child.exitcode == 0


FORK_RECONNECTS = """
import asyncio, gc, multiprocessing, sys
import coordq

async def connect():
    global client
    client = await coordq.connect_async(sys.argv[1])
    await client.tasks.enqueue("job")
    gc.collect()

def reconnect():
    asyncio.run(connect())
    gc.collect()  # The first collection has only finalized the inherited client.

async def main():
    await connect()
    before = await client.engine.execute(0, "CLIENT", "ID")
    await asyncio.sleep(0)  # Let the callbacks run that still refer to the connection.
    child = multiprocessing.get_context("fork").Process(target=reconnect)
    child.start()
    child.join()
    print(child.exitcode, await client.engine.execute(0, "CLIENT", "ID") == before)

asyncio.run(main())
"""


@pytest.mark.long
def test_a_fork_that_reconnects_leaves_its_parents_async_connection_alone(url: str) -> None:
    """Both share an epoll instance, so the parent would miss replies until it reconnects too."""
    command = [sys.executable, "-c", FORK_RECONNECTS, url]

    assert subprocess.check_output(command, text=True, timeout=120) == "0 True\n"


def test_closing_twice_is_fine(url: str) -> None:
    """close() may be called after `with`."""
    with coordq.connect(url) as client:
        client.tasks.enqueue("job")
    client.close()


def test_two_clients_of_a_namespace_see_the_same(client: Client, url: str) -> None:
    """Everything is in Redis: a client keeps nothing for itself."""
    handle = client.tasks.enqueue("job", {"n": 1})
    with coordq.connect(url) as other:
        assert other.tasks.get(handle.id).args == {"n": 1}


def test_namespaces_do_not_see_each_other(client: Client, redis_url: str) -> None:
    """Namespaces on one Redis share nothing but the server."""
    client.tasks.enqueue("job")
    with coordq.connect(redis_url, namespace="elsewhere-" + client.namespace[-8:]) as other:
        assert other.stats().queues == ()


FORK_WHILE_A_LOOP_SPAWNS = """
import asyncio, os, threading, uvloop
from coordq.base import subprocesses
import coordq.coordination.memory.stores.sqlite_store  # It has a fork hook with locks.

def fork():
    if (pid := os.fork()) == 0:
        os._exit(0)
    print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))

other = threading.Thread(target=fork)

def let_the_other_thread_fork():
    if threading.current_thread() is not other:
        other.start()
        other.join(0.5)  # It ends at once unless its fork has to wait.

async def main():
    process = await asyncio.create_subprocess_exec("true")
    print(await process.wait())

subprocesses.track()
os.register_at_fork(before=let_the_other_thread_fork)
uvloop.run(main())
other.join()
"""


def test_a_fork_survives_that_a_loop_starts_a_process_meanwhile() -> None:
    """The fork handler that uvloop arms for its own child must not run in another."""
    pytest.importorskip("uvloop")
    command = [sys.executable, "-c", FORK_WHILE_A_LOOP_SPAWNS]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)

    assert done.stdout.replace("\n", "") == "00", done.stderr
