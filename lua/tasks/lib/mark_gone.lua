--[[
tasks/lib/mark_gone: remembers a task whose record is deleted soon after it ends.

When a client retries an enqueue or a finish, the script recognizes the retry by the task's record.
A short result TTL or a purge can delete the record while a retry may still arrive. A small marker
(a tombstone) is then stored instead.

The markers are fields of HASH gone:<second>. <second> is the prefix of the task ID that changes
about once a second, and the field name is taken from the rest of the ID. The value is the last
digits of the task's last fencing token. This layout keeps a marker much smaller than a record, so
that deleting the record still frees memory.

STRING gone exists while any marker does. If it is missing, a large enqueue need not look up each
ID.
]]
-- Returns the hash key and the field under which a deleted task is remembered.
local function gone_marker(task_id)
  local milliseconds = string.sub(task_id, LENGTH.SECOND + 1, LENGTH.TIME)
  -- Skip the two characters that encode the shard.
  local random_part = string.sub(task_id, LENGTH.TIME + 3)
  return KEYS[1] .. 'gone:' .. string.sub(task_id, 1, LENGTH.SECOND), milliseconds .. random_part
end

local function gone_value(last_fence)
  return string.sub(last_fence, -6)
end

local function mark_gone(task_id, last_fence)
  local keep_ms = string.format('%d', REPEAT.WINDOW_MS)
  local marker_key, field = gone_marker(task_id)
  redis.call('HSET', marker_key, field, gone_value(last_fence))
  redis.call('PEXPIRE', marker_key, keep_ms)
  redis.call('SET', KEYS[1] .. 'gone', '1', 'PX', keep_ms)
end

return { gone_marker = gone_marker, gone_value = gone_value, mark_gone = mark_gone }
