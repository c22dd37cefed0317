--[[
tasks/lib/mark_gone: remembers a task whose record goes soon after its end.

A repeated enqueue or finish is recognized by the task's record. If a short result TTL or a purge
removes the record while such a repeat can still come, a small marker takes its place:

  STRING gone:<id>  the fence of the task's last run
  STRING gone       exists while any marker does, so that a large enqueue need not look for each id
]]
local function mark_gone(id, fence)
  local keep_ms = string.format('%d', REPEAT.WINDOW_MS)
  redis.call('SET', KEYS[1] .. 'gone:' .. id, fence, 'PX', keep_ms)
  redis.call('SET', KEYS[1] .. 'gone', '1', 'PX', keep_ms)
end
