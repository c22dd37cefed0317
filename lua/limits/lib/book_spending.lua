--[[
limits/lib/book_spending: books what a run has spent against the limits of its task.
]]
--- @include lib/event
--- @include tasks/lib/make_ready
--- @include limits/lib/limit_state
--- @include tasks/lib/queue
--- @include tasks/lib/record
-- Books the `total` that the run of a claim ("id|fence") has spent so far.
local function book_spending(member, total)
  local task = get_limits().any_set() and load_record(string.sub(member, 1, LENGTH.ID))
  if not task then return end
  -- This must work on a full Redis, which allows this first write and then all later ones.
  redis.call('PERSIST', KEYS[1] .. 'lease')
  local flags = task.flags
  get_limits().book(task, string.sub(member, LENGTH.ID + 2), total)
  if task.flags ~= flags then
    redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task), 'KEEPTTL')
  end
  write_counters()
  write_events()
end
