--[[
limits/set: sets or deletes a limit; limits/release_waiting then checks the tasks that wait for it.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      the limit
ARGV[2]  text      its definition, see limits/lib/limit_state; "" deletes it

Returns  1 when there was one of that name before, else 0
]]
--- @include lib/layout
-- This must work on a full Redis, which allows this first write and then all later ones.
redis.call('PERSIST', KEYS[1] .. 'limits')
local policy = string.match(ARG.text, '^%d+ %d+ %d+ %a %d+ (%l) ')
local command = policy == LIMIT_POLICY.ORDERED and 'SADD' or 'SREM'
redis.call(command, KEYS[1] .. 'ordered-limits', ARG.name)
if ARG.text == '' then return redis.call('HDEL', KEYS[1] .. 'limits', ARG.name) end
return 1 - redis.call('HSET', KEYS[1] .. 'limits', ARG.name, ARG.text)
