"""The Redis ACL that lets a judge append to its own stream and read its group's streams."""

from __future__ import annotations

from hashlib import sha256
from typing import Final

from coordq.base.names import check_name
from coordq.coordination.verdicts import keys as verdict_keys
from coordq.engine import keys

_COMMANDS: Final = ("xadd", "xread", "xrange", "time", "client|setname", "cluster|slots")


def judge_acl(
    name: str, *, namespace: str, group: str, password: str, database: int = 0
) -> list[str]:
    """Returns the ACL SETUSER command as a list. The password appears only as a hash.

    Raises InvalidInput (invalid-name).
    """
    check_name("judge", name)
    check_name("group", group)
    root = keys.root(namespace, 0)
    words = [
        *("ACL", "SETUSER", f"judge+{namespace}+{group}+{name}", "reset", "resetchannels", "on"),
        f"#{sha256(password.encode()).hexdigest()}",
        # "%R~" allows reading a key, and "~" also writing it.
        f"%R~{verdict_keys.verdict_requests(root, group)}",
        f"%R~{verdict_keys.judge_stream(root, group, '*')}",
        f"~{verdict_keys.judge_stream(root, group, name)}",
        *(f"+{command}" for command in _COMMANDS),
    ]
    if database:
        words.append(f"+select|{database}")
    return words
