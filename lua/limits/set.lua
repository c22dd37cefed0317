--[[
limits/set: creates, changes or deletes a limit.

Call limits/release_waiting afterwards, to wake the waiting tasks that may now start.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      the limit name
ARGV[2]  text      the limit's definition (see limits/lib/limit_state), or "" to delete the limit
ARGV[3]  expected  the definition that must currently be stored. Pass "" if the limit must not exist
                   yet, or "*" to skip the check.

Returns  1 if the limit existed before, otherwise 0
         -1 if the stored definition is not `expected`; nothing was changed

A limit that becomes ordered stays in SET limits-to-order until a client has ordered its existing
tasks with limits/order_tasks. This lets a later call finish the job after an interruption.
]]
--- @once
--- @guard layout_error from lib/layout
-- This script must work at maxmemory. Redis checks its memory limit only on a script's first write,
-- so begin with a write that needs no memory.
redis.call('PERSIST', KEYS[1] .. 'limits')
local stored = redis.call('HGET', KEYS[1] .. 'limits', ARG.name) or ''
local is_repeat = stored == ARG.text
if ARG.expected ~= '*' and stored ~= ARG.expected and not is_repeat then return -1 end
local policy = string.match(ARG.text, '^%d+ %d+ %d+ %a %d+ (%l) ')
if policy == LIMIT_POLICY.ORDERED then
  local becomes_ordered = redis.call('SADD', KEYS[1] .. 'ordered-limits', ARG.name) == 1
  local is_shard_0 = string.sub(KEYS[1], -4) == '.0}:'
  if becomes_ordered and is_shard_0 then
    redis.call('SADD', KEYS[1] .. 'limits-to-order', ARG.name)
  end
else
  redis.call('SREM', KEYS[1] .. 'ordered-limits', ARG.name)
  redis.call('SREM', KEYS[1] .. 'limits-to-order', ARG.name)
end
if ARG.text == '' then
  -- Tasks wait for a limit that was never set, but not for one that was deleted. Without its own
  -- definition, a key such as "api:acme" follows the limit "api".
  local is_general = not string.find(ARG.name, ':', 1, true)
  if is_general and stored ~= '' then redis.call('SADD', KEYS[1] .. 'lifted-limits', ARG.name) end
  return redis.call('HDEL', KEYS[1] .. 'limits', ARG.name)
end
redis.call('SREM', KEYS[1] .. 'lifted-limits', ARG.name)
return 1 - redis.call('HSET', KEYS[1] .. 'limits', ARG.name, ARG.text)
