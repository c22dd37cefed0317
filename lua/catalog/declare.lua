--[[
catalog/declare: stores declarations on a shard, for tasks that were enqueued without them.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  keep_ms   how long they are kept
ARGV[2...] declarations  at most 40, each as three values: the name of the task, and the field and
                   JSON that catalog/lib/declared_spec describes

Returns  1 if tasks with one of these names may still lack their options: call catalog/sweep | 0

From now on, a task with OPTION.UNDECLARED gets these options when it is created or enters a ready
list. So one sweep is enough, and claims need not check anything.

A declaration without options is only stored to overrule others. Otherwise its tasks keep their
mark, and cost nothing.
]]
--- @include lib/clock
local names_key = KEYS[1] .. 'names-to-sweep'
-- This must work on a full Redis, which allows this first write and then all later ones.
redis.call('PERSIST', KEYS[1] .. 'lease')

local needs_sweep = 0
for at = ARG_INDEX.declarations, #ARGV, 3 do
  local name, field, json = unpack(ARGV, at, at + 2)
  local key = KEYS[1] .. 'declaration:' .. name
  if json ~= '{}' or redis.call('EXISTS', key) == 1 then
    if redis.call('HSET', key, field, now_text .. ' ' .. json) == 1 then
      redis.call('SADD', names_key, name)
      redis.call('DEL', KEYS[1] .. 'sweep-position') -- a sweep under way has passed this name over
    end
    redis.call('PEXPIRE', key, ARG.keep_ms)
    needs_sweep = math.max(needs_sweep, redis.call('SISMEMBER', names_key, name))
  end
end
return needs_sweep
