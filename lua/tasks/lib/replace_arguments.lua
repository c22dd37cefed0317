--[[
tasks/lib/replace_arguments: replaces a task's arguments. The caller writes the record.
]]
-- Replaces the arguments, and removes the error of an earlier attempt.
local function replace_arguments(task, args)
  redis.call('UNLINK', KEYS[1] .. 'p:' .. task.id, KEYS[1] .. 'o:' .. task.id)
  if #args > LENGTH.INLINE_MAX then
    redis.call('SET', KEYS[1] .. 'p:' .. task.id, args)
    args = '@'
  end
  task.text = string.sub(task.text, 1, task.args_start - 1) .. args
end

return { replace_arguments = replace_arguments }
