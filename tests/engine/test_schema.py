"""The checks of server and namespace when an engine is opened."""

from __future__ import annotations

import asyncio
import shlex
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq.engine import keys
from coordq.engine.async_engine import open_async_engine
from coordq.engine.embedded import watchdog
from coordq.engine.schema import SCHEMA
from coordq.engine.sync_engine import open_engine
from coordq.errors import (
    CoordqError,
    RedisAccessDenied,
    RedisUnreachable,
    SchemaMismatch,
    UnrecognizedData,
    is_error,
)
from tests.engine.stub_server import StubServer, bulk
from tests.servers import Server
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


def open_error(url: str, **options: Any) -> CoordqError:
    """The error from `open_engine`; checks that the async engine raises the same type."""
    with pytest.raises(CoordqError) as caught:
        open_engine(url, **options).close()

    async def open_async() -> None:
        await (await open_async_engine(url, **options)).close()

    with pytest.raises(type(caught.value)):
        asyncio.run(open_async())
    return caught.value


@pytest.mark.parametrize("version", ["2.8.0", "5.0.14", "6.0.20", "6.2.14", "junk"])
def test_a_server_that_is_too_old_is_refused(version: str) -> None:
    """Its version and the one that is needed are named."""
    info = bulk(f"# Server\r\nredis_version:{version}\r\n".encode())
    with StubServer(info=info) as server:
        error = open_error(server.url, redis_timeout_s=0.2)

    assert is_error(error, "server-too-old")
    assert version in str(error)
    assert "7.0" in str(error)


@pytest.mark.parametrize("version", ["7.0.0", "7.0.15", "8.2.1", "255.255.255", "10.0"])
def test_a_server_that_is_new_enough_is_accepted(version: str) -> None:
    """Versions are compared as numbers, not as text."""
    info = bulk(f"redis_version:{version}\r\n".encode())
    hello = b"*3\r\n$1\r\n%d\r\n$1\r\n1\r\n$3\r\noff\r\n" % SCHEMA
    with StubServer(info=info, evalsha=hello) as server:
        open_engine(server.url).close()


@pytest.mark.quick
@pytest.mark.parametrize("policy", ["allkeys-lru", "volatile-ttl", "allkeys-random"])
def test_a_server_that_evicts_is_refused(
    new_server: Callable[..., Server], policy: str, namespace: str
) -> None:
    """It would delete tasks when full; the command that helps is named."""
    server = new_server(maxmemory="100mb", maxmemory_policy=policy)

    error = open_error(server.url, namespace=namespace)

    assert is_error(error, "eviction-enabled")
    assert policy in str(error)
    assert "noeviction" in str(error)
    assert server.ask("DBSIZE") == 0


def test_a_server_without_a_limit_cannot_evict(
    new_server: Callable[..., Server], namespace: str
) -> None:
    """The policy has no effect without maxmemory."""
    server = new_server(maxmemory_policy="allkeys-lru")

    open_engine(server.url, namespace=namespace).close()


@pytest.mark.parametrize("schema", [*range(1, SCHEMA), SCHEMA + 1])
def test_a_namespace_of_another_key_space_is_refused(
    redis_server: Server, namespace: str, schema: int
) -> None:
    """Older and newer data would be misread. The message says what to do."""
    redis_server.ask("HSET", keys.meta(keys.root(namespace, 0)), "schema", schema, "shards", "1")

    error = open_error(redis_server.url, namespace=namespace)

    assert isinstance(error, SchemaMismatch)
    assert error.schema == schema
    assert f"has data of key space {schema}, and this coordq writes {SCHEMA}" in str(error)
    assert "Choose another namespace" in str(error)


def test_the_advice_for_an_old_embedded_server_works(tmp_path: Path) -> None:
    """Its user has never seen the folder, and no command of coordq can open the data."""
    folder = tmp_path / "my data"
    url = f"embedded://{folder}"
    with coordq.connect(url) as client:
        meta = keys.meta(keys.root(client.namespace, 0))
        client.engine.execute(0, "HSET", meta, "schema", SCHEMA - 1)
        _, command, _ = str(open_error(url)).split("`")
    wait_until(lambda: not watchdog.is_locked(str(folder / watchdog.SERVER)))

    subprocess.run(shlex.split(command), check=True)

    with coordq.connect(url) as client:
        assert client.tasks.enqueue("job").created


def test_the_first_client_decides_the_number_of_shards(
    redis_server: Server, namespace: str
) -> None:
    """Later clients adopt it, or get an error if they ask for another."""
    with open_engine(f"{redis_server.url}?shards=4", namespace=namespace) as first:
        assert first.shards == 4
    with open_engine(redis_server.url, namespace=namespace) as second:
        assert second.shards == 4

    error = open_error(f"{redis_server.url}?shards=2", namespace=namespace)
    assert isinstance(error, SchemaMismatch)
    assert error.shards == 4


@pytest.mark.parametrize(
    "fields", [("schema", "junk"), ("schema", str(SCHEMA), "shards", "0"), ("shards", "x")]
)
def test_an_invalid_layout_is_refused(
    redis_server: Server, namespace: str, fields: tuple[str, ...]
) -> None:
    """The error is SchemaMismatch, not a ValueError."""
    redis_server.ask("HSET", keys.meta(keys.root(namespace, 0)), *fields)

    assert isinstance(open_error(redis_server.url, namespace=namespace), SchemaMismatch)


def test_a_layout_of_the_wrong_type_is_unrecognized(redis_server: Server, namespace: str) -> None:
    """Another program may use the same key."""
    redis_server.ask("SET", keys.meta(keys.root(namespace, 0)), "junk")

    assert isinstance(open_error(redis_server.url, namespace=namespace), UnrecognizedData)


def test_a_wrong_password_fails_at_once(new_server: Callable[..., Server]) -> None:
    """Waiting would not make it right. The password is not in the message."""
    server = new_server()
    server.config(requirepass="right-one")
    url = server.url.replace("redis://", "redis://:wr0ng@")

    error = open_error(url, redis_timeout_s=60)

    assert isinstance(error, RedisAccessDenied)
    assert "wr0ng" not in str(error)
    open_engine(server.url.replace("redis://", "redis://:right-one@")).close()


def test_an_acl_error_says_what_to_grant(redis_server: Server, namespace: str) -> None:
    """The operator needs to know options to fix the ACL."""
    user = f"u-{namespace}"
    redis_server.ask("ACL", "SETUSER", user, "on", ">pw", "+ping", "+info", "+client", "~cq:*")

    error = open_error(redis_server.url.replace("://", f"://{user}:pw@"), namespace=namespace)

    assert isinstance(error, RedisAccessDenied)
    assert "lacks +evalsha" in str(error)


def test_a_user_confined_to_our_keys_can_work(redis_server: Server, namespace: str) -> None:
    """The pattern `~cq:*` covers all keys."""
    user = f"v-{namespace}"
    redis_server.ask("ACL", "SETUSER", user, "on", ">pw", "+@all", "~cq:*")

    open_engine(redis_server.url.replace("://", f"://{user}:pw@"), namespace=namespace).close()


def test_a_closed_port_is_unreachable() -> None:
    """The message has the address, but not the password."""
    error = open_error("redis://:s3cret@127.0.0.1:1/0", redis_timeout_s=0.1)

    assert isinstance(error, RedisUnreachable)
    assert "redis://:***@127.0.0.1:1/0" in str(error)


def test_another_kind_of_server_is_unreachable() -> None:
    """A web server, say: its answer is not misread, nor kept for the next call."""
    with StubServer(client=b"HTTP/1.1 400 Bad Request\r\n\r\n", info=b"HTTP/1.1 400\r\n") as server:
        assert isinstance(open_error(server.url, redis_timeout_s=0.2), RedisUnreachable)


def test_a_server_that_is_still_loading_is_waited_for(redis_server: Server) -> None:
    """It will be ready soon: no work is refused for that."""
    answers = iter([b"-LOADING Redis is loading the dataset in memory\r\n"] * 3)
    info = bulk(b"redis_version:7.0.0\r\n")
    hello = b"*3\r\n$1\r\n%d\r\n$1\r\n1\r\n$3\r\noff\r\n" % SCHEMA
    with StubServer(info=lambda _: next(answers, info), evalsha=hello) as server:
        open_engine(server.url, redis_timeout_s=10).close()
        assert len([command for command in server.received if command[0] == b"INFO"]) == 4
    assert redis_server.is_running
