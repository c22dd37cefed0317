--[[
limits/lib/set_filled_limits: replaces the OPTION.LIMIT_TEMPLATES of a task with real limits.

A limit key may refer to a task's arguments, as in "account:{account}". The client normally fills in
the value. It cannot do that if it does not know the task's declaration yet, or if the argument is
the result of another task. Then the worker that claims the task fills the key, and releases the
task so that its limits can admit it.

If the key belongs to an ordered limit, the task is inserted into that key's order by its creation
time. While the key is still unknown, limits/lib/ordered_waiting lets no younger task of any ordered
key start.
]]
--- @import give_late_place, ordered_key_of from limits/lib/ordered_keys
--- @import replace_spec, spec_of, with_option from tasks/lib/replace_spec

-- Replaces a task's limit templates, such as "account:{account}", with the filled-in `limits`. The
-- caller must release the task's permits first, and write the record afterwards.
local function set_filled_limits(task, limits)
  -- Cut the value at the first space or newline, because those separate the fields of a task
  -- record.
  local value = string.match(limits, '^%S*')
  local without_templates = with_option(spec_of(task), OPTION.LIMIT_TEMPLATES, '')
  replace_spec(task, with_option(without_templates, OPTION.LIMITS, value))

  redis.pcall('ZREM', KEYS[1] .. 'filling-keys', task.id)
  local ordered_key, refusal = ordered_key_of(task)
  if ordered_key and not refusal then give_late_place(task, ordered_key, true) end
end

return { set_filled_limits = set_filled_limits }
