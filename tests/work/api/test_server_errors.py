"""Invalid URLs, and servers that are unreachable, misconfigured or hold unrecognized data."""

from __future__ import annotations

import re
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import closing

import pytest

import coordq
from coordq import Client, CoordqError
from coordq.engine import keys
from coordq.errors import RedisAccessDenied, RedisFull, RedisUnreachable, UnrecognizedData
from tests.raising import raises_code
from tests.servers import HOST, Server, free_port
from tests.work.manual_worker import claim_task, claim_tasks, succeed

pytestmark = pytest.mark.integration

INVALID_URLS = {
    "no scheme": ("localhost:6379", "invalid-url", "start it with one of"),
    "another protocol": ("http://localhost", "invalid-url", "start it with one of"),
    "message": ("my redis", "invalid-url", "start it with one of"),
    "port as a word": ("redis://localhost:port", "invalid-url", "port"),
    "port out of range": ("redis://localhost:99999", "invalid-url", "not a Redis address"),
    "half an IPv6 address": ("redis://[::1", "invalid-url", "IPv6"),
    "cluster without hosts": ("redis+cluster://", "invalid-url", "names no host"),
    "Sentinel without a name": ("redis+sentinel://localhost", "invalid-url", "master's name"),
    "Sentinel with a bad port": ("redis+sentinel://h:x/main", "invalid-url", "not a Redis address"),
    "unknown parameter": ("redis://localhost?colour=red", "invalid-url", "colour"),
    "number": (5, "invalid-url", "not a Redis address"),
    "bytes": (b"redis://localhost", "invalid-url", "not a Redis address"),
    "embedded with a parameter": ("embedded://x?colour=red", "invalid-url", "'colour'"),
    "too many shards": ("redis://localhost?shards=5000", "invalid-url", "1 to 1024"),
    "negative shards": ("redis://localhost?shards=-1", "invalid-url", "1 to 1024"),
    "shards as a word": ("redis://localhost?shards=many", "invalid-url", "1 to 1024"),
    "namespace with capitals": ("redis://localhost?ns=Main", "invalid-name", "namespace name"),
    "namespace with a brace": ("redis://localhost?ns=a}", "invalid-name", "namespace name"),
    "namespace too long": (f"redis://localhost?ns={'x' * 33}", "invalid-name", "1 to 32"),
}
every_invalid_url = pytest.mark.parametrize(
    ("address", "code", "message"), INVALID_URLS.values(), ids=INVALID_URLS
)


@every_invalid_url
def test_an_invalid_url_is_refused(address: str, code: str, message: str) -> None:
    """The URL is checked before any DNS lookup or connection."""
    with pytest.raises(CoordqError) as caught:
        coordq.connect(address, redis_timeout=0)
    assert caught.value.code == code
    assert message in str(caught.value)


@every_invalid_url
async def test_an_invalid_url_is_refused_async(address: str, code: str, message: str) -> None:
    """The async client raises the same errors."""
    with pytest.raises(CoordqError) as caught:
        await coordq.connect_async(address, redis_timeout=0)
    assert caught.value.code == code
    assert message in str(caught.value)


@pytest.mark.parametrize("given", [5, "", "UPPER", "a b", "-x", b"main"])
def test_an_invalid_namespace_is_refused(redis_url: str, given: object) -> None:
    """A namespace is part of every key, so only safe characters are allowed."""
    if given == "":  # not given
        return
    with pytest.raises(CoordqError) as caught:
        coordq.connect(redis_url, namespace=given)  # type: ignore[arg-type]
    assert caught.value.code == "invalid-name"


def test_a_missing_server_is_unreachable() -> None:
    """The error comes after `redis_timeout` seconds and names the address."""
    port = free_port()
    with pytest.raises(RedisUnreachable, match=str(port)) as caught:
        coordq.connect(f"redis://{HOST}:{port}", redis_timeout=0.1)
    assert isinstance(caught.value, ConnectionError)


async def test_a_missing_server_is_unreachable_async() -> None:
    """The async client raises the same error."""
    with pytest.raises(RedisUnreachable):
        await coordq.connect_async(f"redis://{HOST}:{free_port()}", redis_timeout=0.1)


def test_a_closed_client_raises(url: str) -> None:
    """It does not reconnect silently."""
    client = coordq.connect(url)
    client.close()

    with pytest.raises(RedisUnreachable, match="was closed"):
        client.tasks.enqueue("job")


async def test_a_closed_async_client_raises(url: str) -> None:
    """It does not reconnect silently."""
    client = await coordq.connect_async(url)
    await client.close()

    with pytest.raises(RedisUnreachable, match="was closed"):
        await client.tasks.enqueue("job")


def test_a_password_is_not_shown() -> None:
    """Messages end up in logs."""
    with pytest.raises(RedisUnreachable) as caught:
        coordq.connect(f"redis://user:hunter2@{HOST}:{free_port()}", redis_timeout=0.1)
    assert "hunter2" not in str(caught.value) + repr(caught.value.facts)


def test_a_wrong_password_is_access_denied(new_server: Callable[..., Server]) -> None:
    """The error is not retried, because waiting does not help."""
    server = new_server()
    server.config(requirepass="right")
    with pytest.raises(RedisAccessDenied):
        coordq.connect(f"redis://:wrong@{HOST}:{server.port}", redis_timeout=5)


@pytest.mark.quick
def test_a_server_that_evicts_is_refused(new_server: Callable[..., Server]) -> None:
    """A Redis that deletes keys when full would lose tasks in silence."""
    server = new_server(maxmemory="50mb", maxmemory_policy="allkeys-lru")
    with raises_code("eviction-enabled", match="noeviction"):
        coordq.connect(server.url)


@pytest.fixture
def old_server_url() -> Iterator[str]:
    """A stub server that reports itself as Redis 5."""
    info = b"redis_version:5.0.14\r\nredis_mode:standalone\r\n"
    replies = {b"INFO": b"$%d\r\n%s\r\n" % (len(info), info)}

    def serve() -> None:
        try:
            connection, _ = listener.accept()
        except OSError:
            return
        with closing(connection):
            while data := connection.recv(4096):
                commands = re.findall(rb"\*\d+\r\n\$\d+\r\n(\w+)\r\n", data)
                connection.sendall(b"".join(replies.get(name, b"+OK\r\n") for name in commands))

    listener = socket.create_server((HOST, 0))
    thread = threading.Thread(target=serve, daemon=True)
    thread.start()
    with closing(listener):
        yield f"redis://{HOST}:{listener.getsockname()[1]}"
    thread.join(10)


def test_a_server_that_is_too_old_is_refused(old_server_url: str) -> None:
    """The error comes at connect and names the version, instead of a script error later."""
    with raises_code("server-too-old", match=r"5\.0\.14"):
        coordq.connect(old_server_url, redis_timeout=60)


def test_flushed_scripts_are_reloaded(client: Client) -> None:
    """SCRIPT FLUSH, a restart or a failover between two calls goes unnoticed."""
    client.tasks.enqueue("job")
    client.engine.execute(0, "SCRIPT", "FLUSH")
    client.tasks.enqueue("job")

    assert client.queues.get("default").ready == 2


async def test_flushed_scripts_are_reloaded_async(client: Client, url: str) -> None:
    """The async client also recovers from NOSCRIPT."""
    async with coordq.connect_async(url) as aclient:
        await aclient.tasks.enqueue("job")
        client.engine.execute(0, "SCRIPT", "FLUSH")
        await aclient.tasks.enqueue_many([("job", {})] * 10)

    assert client.queues.get("default").ready == 11


def test_a_full_server_refuses_new_work_only(new_server: Callable[..., Server]) -> None:
    """Producers get RedisFull; running tasks can still finish, which frees memory."""
    server = new_server(maxmemory="100mb")
    with coordq.connect(server.url) as client:
        client.tasks.enqueue_many([("job", {"n": n}) for n in range(10)])
        held = claim_tasks(client, want=5)
        server.config(maxmemory="1")

        with pytest.raises(RedisFull, match="maxmemory"):
            client.tasks.enqueue("job")
        assert client.queues.get("default").ready == 5
        for one in held:
            succeed(client, one, "done")
        assert client.tasks.result(held[0].id, timeout=60) == "done"


BROKEN: dict[str, tuple[str, Callable[[Client], object]]] = {
    "line": ("line", lambda client: client.tasks.enqueue("job")),
    "heads": ("heads", claim_tasks),
    "queue": ("queue", lambda client: client.tasks.enqueue("job")),
    "events": ("events", lambda client: list(client.events())),
    "due": ("due", lambda client: client.tasks.enqueue("job", delay=5)),
    "lease": ("lease", claim_tasks),
    "dead": ("dead", lambda client: client.dead_letters.list()),
}


@pytest.mark.parametrize("which", BROKEN)
def test_a_key_of_the_wrong_type_is_unrecognized_data(client: Client, which: str) -> None:
    """Another program's value under a coordq key is reported and left unchanged."""
    root = keys.root(client.namespace, 0)
    handle = client.tasks.enqueue("job")
    name, use = BROKEN[which]
    key = {
        "line": keys.ready_list(root, "default", "2job"),
        "heads": keys.ready_index(root, "default"),
        "queue": keys.queue(root, "default"),
    }.get(name) or getattr(keys, name)(root)
    client.engine.execute(0, "DEL", key)
    client.engine.execute(0, "SET", key, "not ours")

    with pytest.raises(UnrecognizedData):
        use(client)
    assert client.engine.execute(0, "GET", key) == b"not ours"
    assert client.engine.execute(0, "EXISTS", keys.task(root, handle.id)) == 1


@pytest.mark.parametrize(
    "blob", [b"", b"\x00\xff", b"q1", b"hello\nworld\n{}", b"{}" * 100, b"z9 \n"]
)
def test_an_unrecognized_record_does_not_block_the_queue(client: Client, blob: bytes) -> None:
    """Calls on that task raise, and the next task can still be claimed."""
    corrupt_id = client.tasks.enqueue("job").id
    client.engine.execute(0, "SET", keys.task(keys.root(client.namespace, 0), corrupt_id), blob)
    healthy = client.tasks.enqueue("job")

    with pytest.raises(CoordqError) as caught:
        client.tasks.get(corrupt_id)
    assert caught.value.code == "unrecognized-data"
    for method in (client.tasks.cancel, client.tasks.retry):
        with pytest.raises(CoordqError):
            method(corrupt_id)
    assert claim_task(client).id == healthy.id
    assert client.dead_letters.purge(corrupt_id) == 1
