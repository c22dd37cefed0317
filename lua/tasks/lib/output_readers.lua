--[[
tasks/lib/output_readers: wakes the clients that wait for the output of a task.

The readers of a task that has been quiet are in SET output-readers:<id>; see tasks/read_output.
Each is sent the task ID once, in STREAM output-wakeups:<reader>, and must then register again.

The readers of a task that keeps emitting do not register. They block in XREAD on its output. So any
other change adds an empty entry there, which is called a *marker*. tasks/emit describes the IDs.
]]
-- Tells the readers of a task that it has emitted, has ended, or has spawned a child.
local function wake_readers(id, has_emitted)
  local WAKEUPS_MAX = 10000
  local WAKEUPS_TTL_MS = 60000
  for _, reader in ipairs(redis.pcall('SPOP', KEYS[1] .. 'output-readers:' .. id, 1000)) do
    local key = KEYS[1] .. 'output-wakeups:' .. reader
    redis.pcall('XADD', key, 'MAXLEN', '~', WAKEUPS_MAX, '*', 'task', id)
    redis.call('PEXPIRE', key, WAKEUPS_TTL_MS)
  end
  if has_emitted then return end
  local key = KEYS[1] .. 'output:' .. id
  local newest = redis.pcall('XREVRANGE', key, '+', '-', 'COUNT', 1)[1]
  -- A marker that is already there will wake every reader that has read all items.
  local last = newest and string.match(newest[1], '^(%d+)%-[1-9]')
  if last then redis.call('XADD', key, string.format('%d-0', last + 1), 'items', '') end
end

return { wake_readers = wake_readers }
