"""Builds the Redis ACL rules for each role, and checks that a user has the required permissions.

A role is a set of Redis commands, and includes the roles before it in `ROLES`. `coordq acl` prints
a role as ACL rules. The engines run `check_rights` before their first script on a shard, and
`redis_errors.py` calls `access_denied` to explain a denial. As in ACL rules, a subcommand is
written as `xgroup|create`.
"""

from __future__ import annotations

import re
from functools import cache
from typing import Final

from coordq.engine import keys, scripts
from coordq.engine.call import Call
from coordq.errors import RedisAccessDenied

ROLES: Final = ("reader", "writer", "admin")
# The data commands that a script may use. A role grants only those that appear in a script.
READS: Final = """time exists type ttl pttl get mget getrange strlen getbit bitcount hget hmget hlen
    hgetall hexists hkeys hvals hscan hstrlen hrandfield lindex llen lpos lrange scard sismember
    smembers smismember srandmember sscan sdiff sinter sunion zcard zcount zlexcount zmscore zrange
    zrandmember zrangebylex zrangebyscore zrank zrevrange zrevrangebylex zrevrangebyscore zrevrank
    zscan zscore xinfo|consumers xinfo|groups xinfo|stream xlen xpending xrange xrevrange"""
WRITES: Final = """del unlink copy rename renamenx expire expireat pexpire pexpireat persist append
    set setex setnx setrange setbit mset msetnx getdel getex incr incrby incrbyfloat decr decrby
    bitfield hdel hincrby hincrbyfloat hmset hset hsetnx linsert lmove lpop lpush lpushx lrem lset
    ltrim rpop rpush rpushx sadd smove spop srem zadd zincrby zpopmax zpopmin zrangestore zrem
    zremrangebylex zremrangebyrank zremrangebyscore xack xadd xautoclaim xclaim xdel xreadgroup
    xgroup|create xgroup|delconsumer xgroup|destroy xgroup|setid xtrim"""
# Commands to allow in addition to those that the Lua scripts require. Python sends some of them
# directly, and the others are optional in scripts. tests/engine/test_acl.py checks that none is
# missing.
_EXTRA_COMMANDS: Final = {
    "reader": """evalsha ping info select client|setname cluster|slots xread pubsub|numsub wait
        smismember""",
    "writer": "blpop bzpopmin memory|usage",
    "admin": "scan eval script|load",
}
_RQ_COMMANDS: Final = "multi exec discard watch unwatch blmove publish subscribe unsubscribe"
# Hints for denials where granting more permissions is usually the wrong fix.
_WRONG_KEYS_HINT: Final = (
    "Check the namespace (?ns= or COORDQ_NAMESPACE); RQ's keys need a user with --rq."
)
_HINTS_BY_OPERATION: Final = {
    "eval": "Let an admin run `coordq doctor --load-scripts` of this version.",
    "engine/hello": "The namespace is empty: a reader can connect once a writer has used it.",
}


@cache
def script_commands(candidates: str, lua: str = "") -> tuple[str, ...]:
    """Returns the candidate commands that appear in Lua code.

    Every string in capitals counts, because a script may keep a command in a variable.

    Args:
        candidates: Names of commands, separated by whitespace.
        lua: The code to search. Defaults to all scripts and modules.
    """
    source = lua or scripts.read_all()
    strings = set(re.findall(r"'([A-Z]+)'", source))
    return tuple(name for name in candidates.split() if strings.issuperset(name.upper().split("|")))


def commands(role: str, *, with_eval: bool = True, with_rq: bool = False) -> list[str]:
    """Returns the sorted Redis commands that an ACL role allows.

    Args:
        with_eval: Whether the user may send scripts. Otherwise an admin has to load them.
        with_rq: Whether to add the extra commands that RQ may use.
    """
    may_write = role != "reader"
    allowed: set[str] = set()
    for included_role in ROLES[: ROLES.index(role) + 1]:
        allowed.update(_EXTRA_COMMANDS[included_role].split())
    data_commands = (READS, WRITES) if may_write else (READS,)
    for candidates in data_commands:
        allowed.update(candidates.split() if with_rq else script_commands(candidates))
    if with_eval:
        allowed.update(("eval", "script|load"))
    if with_rq and may_write:
        allowed.update(_RQ_COMMANDS.split())
    return sorted(allowed)


def key_rule(namespace: str) -> str:
    """Returns the rule that allows the keys of all shards of a namespace."""
    return f"~{keys.root(namespace, '*')}*"


def check_rights(namespace: str, shard: int) -> Call[bool]:
    """Returns a call that raises RedisAccessDenied if the user's permissions match no role.

    The user must be allowed either every command that the scripts use, or all reads and no writes.
    Otherwise a script could fail halfway through its writes, or mistake a denial for missing data.

    The call's result says whether the server hides INFO from scripts; see `server_info.py`.
    """

    def read(reply: list[str]) -> bool:
        hides_info = "info" in reply
        denied = set(reply) - {"info"}
        if not denied:
            # Usually no command is denied. Return early, because the check below has to read all
            # Lua files.
            return hides_info
        # Treat the user as a writer if any write command is allowed. Ignore XREADGROUP, which Redis
        # also allows for users with read-only key permissions (%R~).
        allowed_writes = set(script_commands(WRITES)) - denied - {"xreadgroup"}
        role = "writer" if allowed_writes else "reader"
        denied &= {*script_commands(READS), *script_commands(WRITES)}
        missing = " ".join(f"+{name}" for name in commands(role) if name in denied)
        if missing:
            raise RedisAccessDenied(
                f"No script was run: the Redis user lacks {missing} on {key_rule(namespace)}. "
                f"Apply the rules that `coordq acl {role} --namespace {namespace}` prints."
            )
        return hides_info

    sample_key = f"{keys.root(namespace, shard)}any-key"
    args = (sample_key, "info", *READS.split(), *WRITES.split())
    return Call("engine/check_rights", shard, args, read)


def access_denied(reply: str, operation: str, namespace: str) -> RedisAccessDenied:
    """Returns an error that says which permission is missing, and how to grant it.

    Args:
        reply: The text of Redis's denial.
        operation: The command or the script that was denied, such as "tasks/claim".
    """
    is_about_keys = re.search(r"access .*\bkey", reply) is not None
    if is_about_keys:
        missing = f"the keys {key_rule(namespace)}"
        sufficient_roles = list[str](ROLES)
        hint = _WRONG_KEYS_HINT
    else:
        denied = _denied_commands(reply, operation)
        missing = " or ".join(f"+{name}" for name in denied) or "a write (see ACL LOG)"
        needed = set(denied) or {"set"}  # SET represents any write command.
        sufficient_roles = [role for role in ROLES if needed.issubset(commands(role))]
        hint = _HINTS_BY_OPERATION.get("eval" if denied == ["eval"] else operation, "")
    reason = re.sub(r"^ACL failure in script: | script: (\w+, )?on @user_script.*", "", reply)
    advice = f"{hint} Otherwise, use" if hint else "Use"
    return RedisAccessDenied(
        f"Redis does not allow {operation}, because this user lacks {missing} ({reason}). "
        f"{advice} a Redis user with {_describe_rights(sufficient_roles, namespace)}.",
        refused="command",
    )


def _denied_commands(reply: str, operation: str) -> list[str]:
    """Returns the commands that may have caused a Redis permission error, or [] if unknown."""
    named = re.findall(r"run the '([^']+)'", reply)
    if named:
        return named
    # Redis 7.0 does not name the denied command, only its line number in the script.
    is_script = "/" in operation
    line_numbers = re.findall(r"@user_script:(\d+)", reply)
    if not is_script or not line_numbers:
        return []
    lines = scripts.load(operation).source.split("\n")
    failed_line = lines[int(line_numbers[-1]) - 1]
    return list(script_commands(f"{READS} {WRITES}", failed_line))


def _describe_rights(sufficient_roles: list[str], namespace: str) -> str:
    """Returns a phrase that recommends the least privileged ACL role in `sufficient_roles`."""
    if not sufficient_roles:
        return "that right"
    recommended = [sufficient_roles[0]]
    if recommended == ["reader"]:
        # The "reader" role would allow the denied command. Suggest "writer" too, in case the
        # application also writes.
        recommended.append("writer")
    choices = " or ".join(f"`coordq acl {role} --namespace {namespace}`" for role in recommended)
    return f"the rules that {choices} prints"
