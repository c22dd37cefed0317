--[[
journal/lib/earlier_rounds: frees the data that a task retained before ctx.continue_as_new.

Each ctx.continue_as_new begins a new *round* of the task. Earlier rounds leave two things behind:
the records of other tasks that they kept alive, such as children, and the spending totals of their
runs.

Two fields of spawned:<id> say what is left to do:
  needs_left     how many tasks at the head of needs:<id> remain to be checked
  budget_cursor  the cursor at which the HSCAN of budget:<id> resumes
]]
--- @import now from lib/clock
--- @import spend_work, work_left from lib/work
--- @import is_on_other_shard, send_to_shard from shards/lib/outbox
--- @import has_ended, load_record from tasks/lib/record
--- @import tasks/lib/retention as retention

-- Returns whether the task `holder` still needs the record of task `id` after calling
-- ctx.continue_as_new. `args` are the holder's new arguments, which may refer to task `id`.
local function is_still_needed(holder, id, needed_as, args)
  -- Without `needed_as`, the record was already released. That happens when the task is on another
  -- shard, and that shard has answered the 'release-if-ended' message below.
  if not needed_as then return false end
  if needed_as == NEEDED_AS.RECORD_ONLY or string.find(args, id, 1, true) then return true end
  if is_on_other_shard(id) then
    send_to_shard(id, 'release-if-ended', id, holder.id)
    return true
  end
  local task = load_record(id)
  return task and not has_ended(task)
end

-- Checks one page of the tasks whose records `holder` keeps alive, and releases the records that it
-- no longer needs. `left` is the number of unchecked tasks, and the new number is returned.
local function release_ended_tasks(holder, left)
  local needs = KEYS[1] .. 'needs:' .. holder.id
  -- Unlike GET, MGET does not fail on a key of the wrong type.
  local args = redis.call('MGET', KEYS[1] .. 'p:' .. holder.id)[1] or holder.text
  -- Use only half of the work budget, since tasks/lib/retention must then check whether each
  -- released record can be deleted.
  local work_of_each = WORK.PER_TRANSITION + #args / 8192
  local size = math.min(left, math.max(1, math.floor(work_left() / work_of_each / 2)))
  for _, id in ipairs(redis.pcall('LPOP', needs, size) or {}) do
    local needed_as = tonumber(redis.pcall('ZSCORE', KEYS[1] .. 'needed-by:' .. id, holder.id))
    if needed_as and needed_as ~= NEEDED_AS.RECORD_ONLY then retention.note_use(id) end
    if is_still_needed(holder, id, needed_as, args) then
      redis.call('RPUSH', needs, id)
    else
      redis.pcall('ZREM', KEYS[1] .. 'needed-by:' .. id, holder.id)
      if not is_on_other_shard(id) then retention.review(id) end
    end
    spend_work(work_of_each)
  end
  return left - size
end

-- Returns whether a field of HASH budget:<id> holds the spending of an ended run that will report
-- no more spending.
local function is_total_of_past_run(owner, field)
  local LATE_REPORT_MS = 10000
  local id, fence = string.match(field, '^(%w+)|(%d+)$')
  if not id or id == owner.id then
    local own_fence = tonumber(fence or field)
    return own_fence and own_fence < tonumber(owner.fence)
  end
  if is_on_other_shard(id) then return false end
  local task = load_record(id)
  return not task or has_ended(task) and tonumber(task.since) < now - LATE_REPORT_MS
end

-- Deletes one page of the per-run spending totals that ended runs have left in a task's budget.
-- Returns the next HSCAN cursor. The budget's overall `spent` field does not change.
local function forget_past_runs(owner, cursor)
  local budget = KEYS[1] .. 'budget:' .. owner.id
  local page = redis.pcall('HSCAN', budget, cursor, 'COUNT', 50)
  local fields = page[2] or {}
  for at = 1, #fields, 2 do
    if is_total_of_past_run(owner, fields[at]) then redis.call('HDEL', budget, fields[at]) end
  end
  spend_work(#fields)
  return page[1] or '0'
end

-- Frees one page of the data that a task kept from before ctx.continue_as_new. Returns true when
-- nothing is left.
local function forget_earlier_rounds(task)
  local spawned = KEYS[1] .. 'spawned:' .. task.id
  local left, cursor = unpack(redis.call('HMGET', spawned, 'needs_left', 'budget_cursor'))
  left = tonumber(left) or 0
  if left > 0 then left = release_ended_tasks(task, left) end
  cursor = cursor or '0'
  if left <= 0 then cursor = forget_past_runs(task, cursor) end
  if left > 0 or cursor ~= '0' then
    redis.call('HSET', spawned, 'needs_left', left, 'budget_cursor', cursor)
    return false
  end
  -- Add the two fields that are deleted here to the count in `forgotten`. tasks/read_output detects
  -- new children by adding that count to the HASH's length, so the sum must never decrease.
  redis.pcall('HINCRBY', spawned, 'forgotten', 2)
  redis.call('HDEL', spawned, 'needs_left', 'budget_cursor')
  return true
end

return { forget_earlier_rounds = forget_earlier_rounds }
