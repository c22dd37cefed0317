--[[
a2a/reserve_task: decides the id of the task that an A2A message starts, and adds it to its owner's list.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  owner     a digest of the agent and the caller
ARGV[2]  message   a digest of the owner and the message's id
ARGV[3]  content   a digest of what the message says
ARGV[4]  id        a new task id, of this shard
ARGV[5]  context   the message's context id; "" for none
ARGV[6]  keep_ms   for how long a repeated message is recognised

Returns  the id: the new one, or that of an earlier call for this message
         false when the message's id was used for other content; nothing was changed

The caller then enqueues the task with this id. If it dies before, the list has an entry without a task, which
a2a/list_tasks skips. Each call examines a few entries, and removes those whose task is gone.
]]
--- @include lib/clock
local LIST_KEEP_MS, EXAMINED = 30 * 86400000, 4
local list, message = KEYS[1] .. 'a2a:tasks:' .. ARGV[1], KEYS[1] .. 'a2a:message:' .. ARGV[2]
local known = redis.call('GET', message)
if known and string.sub(known, 23) ~= ARGV[3] then return false end
local id = known and string.sub(known, 1, 22) or ARGV[4]
redis.call('ZADD', list, now, id .. ARGV[5])
redis.call('PEXPIRE', list, LIST_KEEP_MS)
if not known then redis.call('SET', message, id .. ARGV[3], 'PX', ARGV[6]) end

for _, entry in ipairs(redis.call('ZRANDMEMBER', list, EXAMINED)) do
  local is_old = tonumber(redis.call('ZSCORE', list, entry)) < now - tonumber(ARGV[6])
  if is_old and redis.call('EXISTS', KEYS[1] .. 't:' .. string.sub(entry, 1, 22)) == 0 then
    redis.call('ZREM', list, entry)
  end
end
return id
