--[[
tasks/lib/task_keys: changes the lifetime of the keys that belong to a task.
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
