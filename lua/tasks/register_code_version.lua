--[[
tasks/register_code_version: records that a worker runs a version of the code.

The version is remembered for a while. So if all workers with this version are restarting, a task
that needs the version can wait for them to return.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  version   JSON: the worker's code_version, queues and agents
ARGV[2]  keep_ms   how long the version counts as recent

Returns  1 on success

ZSET code-versions scores each version by the time until which it counts as recent, in milliseconds.
The key keeps the newest 1,000 versions, and has a TTL.
]]
--- @import now from lib/clock

local VERSIONS_MAX = 1000
local key = KEYS[1] .. 'code-versions'
-- Remove the expired versions. Keep this as the first write: Redis accepts a deletion even when it
-- is out of memory, and then also accepts the script's later writes.
redis.call('ZREMRANGEBYSCORE', key, '-inf', string.format('%.0f', now))
redis.call('ZADD', key, string.format('%.0f', now + tonumber(ARG.keep_ms)), ARG.version)
redis.call('ZREMRANGEBYRANK', key, 0, -VERSIONS_MAX - 1)
redis.call('PEXPIRE', key, ARG.keep_ms)
return 1
