--[[
jobs/read_heads: reads the start of task records, from which an erase tells whose tasks they are.

KEYS[1]  root      prefix of every key of the shard

ARGV[1...] ids     up to 100 task IDs

Returns  {id, state, spec, subject} for each task that has a readable record and is not erased yet.
         `subject` is the task that an end notice is about, and otherwise ""
]]
--- @import has_flag, load_head from tasks/lib/record
--- @import spec_of from tasks/lib/replace_spec

local heads = {}
for _, id in ipairs(ARGV) do
  local task = load_head(id)
  if task and not has_flag(task, FLAG.ERASED) then
    local is_notice = task.name == END_NOTICE.NAME
    local subject = is_notice and string.match(task.text, '^{"task":"(%w+)"', task.args_start)
    heads[#heads + 1] = { id, task.state, spec_of(task), subject or '' }
  end
end
return heads
