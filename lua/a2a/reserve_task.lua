--[[
a2a/reserve_task: chooses the ID of the task that an A2A message starts.

It also adds the ID to the list of tasks that this caller has started at this agent.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  owner     a digest of the agent and the caller
ARGV[2]  message   a digest of the owner, the message's id and its content
ARGV[3]  id        a newly generated task ID that belongs to this shard
ARGV[4]  context   the message's context ID, or "" if it has none
ARGV[5]  keep_ms   how long to remember the message, so that sending it again gives the same ID

Returns  the new task ID, or the ID that an earlier call reserved for this message

The A2A server then enqueues the task with this ID. If it dies first, the list has an entry without
a task, which a2a/list_tasks skips. Each call examines a few entries, and removes those whose task
is gone.
]]
--- @import now from lib/clock

local LIST_KEEP_MS = 30 * 86400000
local EXAMINED = 4
local list = KEYS[1] .. 'a2a:tasks:' .. ARG.owner
local message = KEYS[1] .. 'a2a:message:' .. ARG.message
local known = redis.call('GET', message)
local id = known or ARG.id
redis.call('ZADD', list, now, id .. ARG.context)
redis.call('PEXPIRE', list, LIST_KEEP_MS)
if not known then redis.call('SET', message, id, 'PX', ARG.keep_ms) end

for _, entry in ipairs(redis.call('ZRANDMEMBER', list, EXAMINED)) do
  local is_old = tonumber(redis.call('ZSCORE', list, entry)) < now - tonumber(ARG.keep_ms)
  if is_old and redis.call('EXISTS', KEYS[1] .. 't:' .. string.sub(entry, 1, LENGTH.ID)) == 0 then
    redis.call('ZREM', list, entry)
  end
end
return id
