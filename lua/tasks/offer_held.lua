--[[
tasks/offer_held: lets a worker claim held tasks, so that it tries each of them once.

KEYS[1]  root        prefix of every key of the shard

ARGV[1]  worker      the worker name
ARGV[2]  release     the worker's release name
ARGV[3]  started_ms  the worker's start time, to tell it from earlier workers with the same name
ARGV[4...] ids       up to 100 held tasks that the worker can run. With no IDs, the call only renews
                     the TTL of ZSET held-offers:<worker>

Returns  the number of tasks in ZSET held-offers:<worker>, from which the worker claims

A held task waits for code that matches its journal. A task is skipped if this worker is the one
that first found the mismatch. See tasks/lib/hold and tasks/lib/reroute.
]]
--- @import now from lib/clock

local KEPT_MS = 600000
local key = KEYS[1] .. 'held-offers:' .. ARG.worker

local function has_held_itself(id)
  local held_by = redis.pcall('HGET', KEYS[1] .. 'put-backs:' .. id, 'held_by')
  if held_by ~= ARG.worker .. ' ' .. ARG.release then return false end
  local held_us = tonumber(redis.call('ZSCORE', KEYS[1] .. 'held', id)) or 0
  return held_us >= 1000 * tonumber(ARG.started_ms)
end

-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', key)
for at = ARG_INDEX.ids, #ARGV do
  if not has_held_itself(ARGV[at]) then redis.call('ZADD', key, now, ARGV[at]) end
end
redis.call('PEXPIRE', key, KEPT_MS)
return redis.call('ZCARD', key)
