"""The connections of a worker for RQ: where they may lead, and when one is used again."""

from __future__ import annotations

from contextlib import closing

import pytest
import redis

import coordq
from coordq.engine.redis_url import parse
from coordq.errors import InvalidSetting
from coordq.integrations.rq.connection import (
    BlockingCommands,
    ForkReadyPool,
    check_rq_address,
    check_same_database,
    is_outage,
    open_rq_redis,
    wait_for_list,
)
from tests.servers import Server


@pytest.mark.parametrize("url", ["redis+cluster://127.0.0.1:1", "fake://"])
def test_rq_needs_a_single_server(url: str) -> None:
    """One script takes a job and makes its task, so it must reach the keys of both."""
    with pytest.raises(InvalidSetting, match="RQ's queues cannot be used"):
        check_rq_address(parse(url))


def test_the_url_of_rq_must_lead_to_the_same_database(
    connection: redis.Redis, rq_server: Server
) -> None:
    """Otherwise the worker would wait in one database while jobs arrive in another."""
    server = f"redis://127.0.0.1:{rq_server.port}"
    check_same_database(connection, f"{server}/0", shown="here")

    with pytest.raises(InvalidSetting, match="is another server or database"):
        check_same_database(connection, f"{server}/1", shown="here")


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (redis.ConnectionError(), True),
        (redis.ResponseError("WRONGTYPE"), False),
        (KeyError(), False),
    ],
)
def test_a_damaged_key_is_no_outage(error: Exception, *, expected: bool) -> None:
    """Waiting for Redis to come back would never repair a key of the wrong type."""
    assert is_outage(error) == expected


def test_a_spare_connection_that_the_server_has_closed_is_not_used(
    client: coordq.Client, connection: redis.Redis
) -> None:
    """Redis may close idle connections, and that must not fail the next job."""
    with open_rq_redis(client.engine) as ours:
        pool = ours.connection_pool
        assert isinstance(pool, ForkReadyPool)
        pool.before_fork()
        with pool.using_spare():
            spare = ours.client_id()
            connection.client_kill_filter(_id=str(spare))
            assert ours.client_id() != spare


def test_a_wait_ends_for_a_job_or_a_wake_and_takes_nothing(
    client: coordq.Client, connection: redis.Redis
) -> None:
    """A job that a wait took from its list would be lost if the worker died before its claim."""
    commands = [wait_for_list("jobs")]
    with closing(BlockingCommands(client.engine)) as blocking:
        blocking.wake()
        assert not blocking.wait(commands, 60)
        connection.rpush("jobs", "one")
        assert blocking.wait(commands, 60)

    assert connection.lrange("jobs", 0, -1) == [b"one"]


def test_a_wait_goes_on_after_a_command_has_failed(
    client: coordq.Client, connection: redis.Redis
) -> None:
    """Once a damaged queue is repaired, its worker must notice jobs without a restart."""
    connection.set("jobs", "no list")
    with closing(BlockingCommands(client.engine)) as blocking:
        assert not blocking.wait([wait_for_list("jobs")], 60)
        connection.delete("jobs")
        connection.rpush("jobs", "one")
        assert blocking.wait([wait_for_list("jobs")], 60)
