"""Redis users with the rules that `coordq acl` prints, and what Redis has denied them."""

from __future__ import annotations

import shlex

from tests.fixtures.commands import Shell
from tests.servers import Server


def add_user(server: Server, role: str, namespace: str, *options: str) -> str:
    """Makes or resets the user `<namespace>-<role>`, and returns the URL with its login."""
    nowhere = Shell("redis://127.0.0.1:1", namespace)  # the command needs no connection
    server.ask(*shlex.split(nowhere.line("acl", role, *options)), ">secret")
    return server.url.replace("://", f"://{namespace}-{role}:secret@")


def denials(server: Server, namespace: str) -> list[str]:
    """The commands and keys in ACL LOG, for the users of a namespace."""
    entries = [dict(zip(one[::2], one[1::2], strict=True)) for one in server.ask("ACL", "LOG", 128)]
    own = [one for one in entries if one[b"username"].decode().startswith(namespace)]
    return sorted(one[b"object"].decode() for one in own)
