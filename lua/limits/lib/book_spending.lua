--[[
limits/lib/book_spending: books what a run has spent against the limits of its task.
]]
-- Books the `run_total` that the run of a claim ("id|fence") has spent so far.
local function book_spending(claim, run_total)
  -- Without limits there is nothing to book, and no need to define all these functions.
  if redis.call('EXISTS', KEYS[1] .. 'limits') == 0 then return end
  --- @include lib/event
  --- @include tasks/lib/make_ready
  --- @include limits/lib/limit_state
  --- @include tasks/lib/queue
  --- @include tasks/lib/record
  local task = load_record(string.sub(claim, 1, LENGTH.ID))
  if not task then return end
  -- This must work on a full Redis, which allows this first write and then all later ones.
  redis.call('PERSIST', KEYS[1] .. 'lease')
  local flags = task.flags
  get_limits().book(task, string.sub(claim, LENGTH.ID + 2), run_total)
  if task.flags ~= flags then
    redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task), 'KEEPTTL')
  end
  write_counters()
  write_events()
end
