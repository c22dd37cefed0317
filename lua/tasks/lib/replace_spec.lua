--[[
tasks/lib/replace_spec: changes a task's spec, the record line with its queue, name and options.

The caller must write the record. If the task is ready or scheduled, the caller must also correct
the queue's `bytes` counter. See tasks/lib/record for the format.
]]
local function get_option(options, letter)
  return string.match(options, ' ' .. letter .. '=([^ ]*)')
end

-- Returns the options string with one option set to `value`. An empty value removes the option.
local function with_option(options, letter, value)
  local others = string.gsub(options, ' ' .. letter .. '=[^ ]*', '')
  return value == '' and others or others .. ' ' .. letter .. '=' .. value
end

local function spec_of(task)
  return task.queue .. ' ' .. task.name .. task.options
end

local function replace_spec(task, spec)
  local head = string.sub(task.text, 1, task.status_end) .. spec .. '\n'
  task.text = head .. string.sub(task.text, task.args_start)
  task.args_start = #head + 1
  task.queue, task.options = string.match(spec, '^([^ ]+) [^ ]+(.*)$')
end

return {
  get_option = get_option,
  with_option = with_option,
  spec_of = spec_of,
  replace_spec = replace_spec,
}
