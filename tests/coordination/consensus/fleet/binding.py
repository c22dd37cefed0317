"""Does to Redis what a leader of a store does, for tests that need no supervisor process."""

from __future__ import annotations

from coordq import Client
from coordq.engine import keys
from coordq.engine.call import Call
from coordq.fleet.supervisor.calls import LeaderCandidate
from coordq.fleet.supervisor.election_mode import confirm_leader, register_candidate
from tests.lua_keys import lua_key

URL = "etcd://a,b,c"


def confirmation(
    client: Client, epoch: int, *, shard: int = 0, store_id: str = "s", **settings: str
) -> Call[bool]:
    """Returns the call by which the leader "a" binds a shard."""
    leader = LeaderCandidate("a", 600_000, dict(settings))
    server = client.engine.run(register_candidate(shard, leader)).server
    return confirm_leader(shard, leader, epoch=epoch, server=server, store_id=store_id, url=URL)


def expire_leader(client: Client) -> None:
    """Makes it long ago that the leader was heard."""
    for shard in range(client.engine.shards):
        root = keys.root(client.namespace, shard)
        client.engine.execute(shard, "DEL", lua_key(root, "leader"))
        client.engine.execute(shard, "HSET", lua_key(root, "store-binding"), "majority", 1)


def empty_redis(client: Client) -> None:
    """Deletes all keys of shard 0, in one step."""
    script = "for _, key in ipairs(redis.call('KEYS', ARGV[1])) do redis.call('DEL', key) end"
    client.engine.execute(0, "EVAL", script, 0, keys.root(client.namespace, 0) + "*")
