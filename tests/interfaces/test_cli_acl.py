"""`coordq acl` prints the rules for restricted users of Redis, and can make those of judges."""

from __future__ import annotations

from collections.abc import Callable

from tests.fixtures.commands import Shell
from tests.servers import Server


def test_the_keys_of_rq_are_allowed_only_on_request(shell: Shell) -> None:
    """A user of Redis should get no access to keys that it does not need."""
    assert "~rq:*" in shell.json("acl", "writer", "--rq")["command"]
    assert "~rq:*" not in shell.json("acl", "writer")["command"]


def test_a_judge_gets_a_user_and_an_open_server_a_warning(
    new_server: Callable[..., Server],
) -> None:
    """A judge's own user protects nothing while anyone can connect without a password."""
    server = new_server()
    shell = Shell(server.url, "main")
    user = shell.json("acl", "judge", "ann")["user"].encode()
    assert user not in server.ask("ACL", "USERS")

    assert "has no password" in shell("acl", "judge", "ann", "--apply").stderr
    assert user in server.ask("ACL", "USERS")

    server.ask("ACL", "SETUSER", "default", ">secret")
    locked = Shell(server.url.replace("://", "://:secret@"), "main")("acl", "judge", "bob")
    assert (locked.exit_code, "has no password" in locked.stderr) == (0, False)
