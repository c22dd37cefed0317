--[[
catalog/declare: stores declarations on a shard, for tasks that were enqueued without them.

KEYS[1]  root            prefix of every key of the shard

ARGV[1]  keep_ms         how long to keep the declarations
ARGV[2...] declarations  three values for each of up to 40 declarations: the task name, a string
                         that identifies the declaring agent, and the options as JSON. See
                         catalog/lib/declared_spec for the formats.

Returns  1 if the caller should run catalog/sweep, because existing tasks may still lack these
         options. Otherwise 0.

A *declaration* holds the options that a worker's code defines for a task name. A task that was
enqueued without them has OPTION.UNDECLARED. After this call, such a task gets the options when it
is created or enters a ready list. So catalog/sweep has to visit the existing tasks only once, and
claims need not check anything.

A declaration without options is stored only if the task name already has a declaration to override.
If it has none, there is nothing to apply, and the tasks simply keep OPTION.UNDECLARED.
]]
--- @import now_text from lib/clock

local names_key = KEYS[1] .. 'names-to-sweep'
-- Start with a no-op write that is allowed at maxmemory. Once a script has written, Redis accepts
-- all of its later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')

local needs_sweep = 0
for at = ARG_INDEX.declarations, #ARGV, 3 do
  local name, field, json = unpack(ARGV, at, at + 2)
  local key = KEYS[1] .. 'declaration:' .. name
  if json ~= '{}' or redis.call('EXISTS', key) == 1 then
    if redis.call('HSET', key, field, now_text .. ' ' .. json) == 1 then
      redis.call('SADD', names_key, name)
      -- Make catalog/sweep start over, because a scan in progress has skipped the tasks with this
      -- name.
      redis.call('DEL', KEYS[1] .. 'sweep-position')
    end
    redis.call('PEXPIRE', key, ARG.keep_ms)
    needs_sweep = math.max(needs_sweep, redis.call('SISMEMBER', names_key, name))
  end
end
return needs_sweep
