"""The rights that coordq needs in Redis: the rules of each role, and the check of a user."""

from __future__ import annotations

import re
from functools import cache
from typing import Final

from coordq.engine import keys, scripts
from coordq.engine.call import Call
from coordq.errors import RedisAccessDenied

ROLES: Final = ("reader", "writer", "admin")
# The commands for data that Redis 6.2 has. Those that a script names are granted.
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
# What is sent outside scripts, or is optional in them. tests/engine/test_acl.py finds gaps.
_OTHERS: Final = {
    "reader": "evalsha ping info select client|setname cluster|slots xread pubsub|numsub",
    "writer": "blpop bzpopmin role wait memory|usage",
    "admin": "scan eval script|load",
}
_RQ: Final = "multi exec discard watch unwatch blmove publish subscribe unsubscribe"
_CAUSES: Final = {  # of denials for which more rights are usually the wrong remedy
    "keys": "Check the namespace (?ns= or COORDQ_NAMESPACE); RQ's keys need a user with --rq.",
    "eval": "Let an admin load the scripts with `coordq doctor` of this version.",
    "engine/hello": "The namespace is empty: a reader can connect once a writer has used it.",
}


@cache
def script_commands(known: str, lua: str = "") -> tuple[str, ...]:
    """The `known` commands that are a string in `lua` or any Lua file, so also in a variable."""
    words = set(re.findall(r"'([A-Z]+)'", lua or scripts.read_all()))
    return tuple(name for name in known.split() if words.issuperset(name.upper().split("|")))


def commands(role: str, *, with_eval: bool = True, with_rq: bool = False) -> list[str]:
    """The commands of a role, sorted. Each role has those of the roles before it."""
    found = {name for one in ROLES[: ROLES.index(role) + 1] for name in _OTHERS[one].split()}
    for known in (READS,) if role == "reader" else (READS, WRITES):
        found.update(known.split() if with_rq else script_commands(known))
    found.update(("eval", "script|load") if with_eval else ())
    found.update(_RQ.split() if with_rq and role != "reader" else ())
    return sorted(found)


def key_rule(namespace: str) -> str:
    """The rule that allows the keys of all shards of a namespace."""
    return f"~{keys.root(namespace, '*')}*"


def check_rights(ns: str, shard: int) -> Call[None]:
    """Raises RedisAccessDenied unless the user may run all commands of the scripts, or only reads.

    With other rights a script could stop after some of its writes, or take a denial for no data.
    XREADGROUP does not count as a write here, because %R~ allows it.
    """

    def read(reply: list[bytes]) -> None:
        denied = [name.decode() for name in reply]  # mostly none; then no Lua file is read
        is_reader = not denied or set(script_commands(WRITES)) <= {*denied, "xreadgroup"}
        role = "reader" if is_reader else "writer"
        if denied and (missing := [name for name in commands(role) if name in denied]):
            raise RedisAccessDenied(
                f"No script was run: the Redis user lacks +{' +'.join(missing)} on {key_rule(ns)}. "
                f"Apply the rules that `coordq acl {role} --namespace {ns}` prints."
            )

    args = (f"{keys.root(ns, shard)}any-key", *READS.split(), *WRITES.split())
    return Call("engine/check_rights", shard, args, read)


def access_denied(text: str, what: str, namespace: str) -> RedisAccessDenied:
    """The error for Redis's reply `text`, which denies `what`: a command or a script."""
    named = re.findall(r"run the '([^']+)'", text)
    if not named and "/" in what and (at := re.findall(r"@user_script: ?(\d+)", text)):
        line = scripts.load(what).source.split("\n")[int(at[-1]) - 1]  # all that Redis 7.0 tells
        named = [*script_commands(f"{READS} {WRITES}", line)]
    lacks = " or ".join(f"+{name}" for name in named) or "a write (see ACL LOG)"
    roles = tuple(role for role in ROLES if set(named or ["set"]) <= set(commands(role)))
    cause = _CAUSES.get("eval" if named == ["eval"] else what, "")
    if re.search(r"access .*\bkey", text):
        lacks = f"the keys {key_rule(namespace)}"
        roles = ROLES
        cause = _CAUSES["keys"]
    least = roles[: 2 if "reader" in roles else 1]  # the user may be meant to write, too
    lines = " or ".join(f"`coordq acl {role} --namespace {namespace}`" for role in least)
    rights = f"the rules that {lines} prints" if roles else "that right"
    said = re.sub(r"^ACL failure in script: | script: (\w+, )?on @user_script.*", "", text)
    advice = f"{cause} Otherwise, use" if cause else "Use"
    message = f"Redis does not allow {what}, because this user lacks {lacks} ({said}). {advice}"
    return RedisAccessDenied(f"{message} a Redis user with {rights}.", refused="command")
