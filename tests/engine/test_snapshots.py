"""Servers that would lose a new namespace, and advice that has to survive a restart of Redis."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable
from pathlib import Path

import pytest

from coordq import connect, connect_async
from coordq.errors import UnsafeServer
from tests.fixtures.commands import Shell
from tests.redis_users import add_user
from tests.servers import Server
from tests.waiting import wait_until

NewServer = Callable[..., Server]
STOCK = {"save": "3600 1"}


@pytest.mark.parametrize(
    "restriction",
    [
        {"rename_command": 'BGSAVE ""'},
        {"rename_command": 'CONFIG ""'},
        {"user": "default on nopass ~* &* +@all -@admin"},
    ],
    ids=["no BGSAVE", "no CONFIG", "no right"],
)
async def test_a_new_namespace_needs_persistence_unless_the_url_accepts_the_risk(
    new_server: NewServer, restriction: dict[str, str]
) -> None:
    server = new_server(**STOCK, **restriction)

    with pytest.raises(UnsafeServer, match="durability=optional") as caught:
        connect(server.url)
    with pytest.raises(UnsafeServer):
        await connect_async(server.url)
    assert caught.value.code == "no-persistence"
    assert server.ask("DBSIZE") == 0

    connect(f"{server.url}?durability=optional").close()
    with connect(server.url) as existing:
        existing.tasks.enqueue("mail")


@pytest.mark.parametrize("choice", [{"appendonly": "yes", **STOCK}, {"save": '""'}], ids=str)
def test_snapshots_may_be_denied_if_the_operator_has_made_a_choice(
    new_server: NewServer, choice: dict[str, str]
) -> None:
    connect(new_server(**choice, rename_command='BGSAVE ""').url).close()


def test_a_user_of_coordq_acl_can_create_a_namespace(new_server: NewServer, namespace: str) -> None:
    connect(add_user(new_server(**STOCK), "writer", namespace), namespace=namespace).close()


class UsersServer(Server):
    """Keeps its configuration file over a restart. Without a file, it has only `options`."""

    def __init__(self, binary: Path, *, has_file: bool, **settings: str) -> None:
        super().__init__(binary, **settings)
        self.has_file = has_file
        self.options: list[str] = []

    def _arguments(self, port: int) -> list[str]:
        file = self.folder / "redis.conf"
        if not self.port:
            super()._arguments(port)
        if self.has_file:
            return [str(file)]
        lines = file.read_text().splitlines()
        return [word for line in lines for word in f"--{line}".split()] + self.options

    def follow(self, advice: str) -> None:
        """Does what the advice says, and restarts."""
        for command in re.findall(r"`redis-cli (.*?)`", advice):
            self.ask(*shlex.split(command))
        self.options = " ".join(re.findall(r"`(--.*?)`", advice)).split()
        idle = b"aof_rewrite_in_progress:0\r\naof_rewrite_scheduled:0"
        wait_until(lambda: idle in self.ask("INFO", "persistence"), what="the append-only file")
        self.kill9()
        self.start()


@pytest.mark.integration
@pytest.mark.parametrize("has_file", [True, False], ids=["with a file", "without a file"])
def test_the_advice_of_doctor_keeps_the_tasks_through_a_restart(
    server_binary: Path, *, has_file: bool
) -> None:
    def check_persistence() -> dict[str, str]:
        checks = json.loads(Shell(server.url, "main")("doctor", "--json").stdout)["checks"]
        return next(dict(one) for one in checks if one["check"] == "persistence")

    with UsersServer(server_binary, has_file=has_file, **STOCK) as server:
        with connect(server.url) as client:
            task_id = client.tasks.enqueue("mail").id

        server.follow(check_persistence()["message"])

        assert check_persistence()["grade"] == "ok"
        with connect(server.url) as client:
            assert client.tasks.get(task_id).name == "mail"


@pytest.mark.parametrize("has_file", [True, False], ids=["with a file", "without a file"])
def test_the_advice_about_eviction_survives_a_restart(
    server_binary: Path, *, has_file: bool
) -> None:
    cache = {"maxmemory": "1gb", "maxmemory_policy": "allkeys-lru", **STOCK}
    with UsersServer(server_binary, has_file=has_file, **cache) as server:
        with pytest.raises(UnsafeServer) as caught:
            connect(server.url)

        server.follow(str(caught.value))

        connect(server.url).close()
