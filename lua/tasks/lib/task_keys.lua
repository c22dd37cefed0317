--[[
tasks/lib/task_keys: changes the lifetime of the keys that belong to a task.

A new kind of key is also deleted by tasks/lib/retention, and measured by tasks/lib/extend_result if
it can be large.
]]
-- Runs a command, PEXPIRE or PERSIST, on each key that lives as long as a task's record.
local function on_task_keys(id, command, ...)
  local KINDS = {
    'p:',
    'o:',
    'budget:',
    'checkpoint:',
    'journal:',
    'output:',
    'output-steps:',
    'spawned:',
    'unread-signals:',
  }
  for _, kind in ipairs(KINDS) do
    redis.call(command, KEYS[1] .. kind .. id, ...)
  end
end

return { on_task_keys = on_task_keys }
