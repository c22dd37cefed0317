--[[
limits/lib/ordered_waiting: lets only the first task of an ordered key start.

An ordered key is a limiter whose tasks run one at a time, in the order that limits/lib/ordered_keys
records. The ready tasks behind the first one wait in ZSET limit-waiting:<limiter>, as for any other
limit, so listings, purges and audits find them there. They go there when they become ready, and so
claims never have to skip them. When a task ends, the next one moves to its ready list. Claims check
the order again, for tasks that reached a ready list in other ways.
]]
--- @import now from lib/clock
--- @import spend_work, work_left from lib/work
--- @import append_places from limits/lib/append_places
--- @import limits/lib/limit_state as limits
--- @import key, read_or_nil from limits/lib/limiter_keys
--- @import add_places, give_late_place, named_limiters, ordered_key_of from limits/lib/ordered_keys
--- @import change_counter from tasks/lib/queue
--- @import add_flag, has_ended, has_flag, load_record, option, remove_flag from tasks/lib/record

local order = {}
local may_be_filling -- whether ZSET filling-keys may exist; nil until it is first needed

local function first_id(limiter)
  return (read_or_nil('ZRANGE', key('limit-order:', limiter), '0', '0') or {})[1]
end

-- Returns the task whose turn it is under an ordered limiter, or nil. If that task is in
-- limit-waiting:<limiter>, also returns its member of that ZSET.
function order.first(limiter)
  local id = first_id(limiter)
  local task = id and load_record(id)
  if not task or has_ended(task) then return nil end
  for _, entry in ipairs({ limits.entries_of(task) }) do
    if read_or_nil('ZSCORE', key('limit-waiting:', limiter), entry) then return task, entry end
  end
  return task, nil
end

-- Returns the ordered limiter in which a task is queued, and the number of tasks ahead of it.
-- Returns nil if there is no such limiter.
function order.find_place(task)
  for limiter in named_limiters(task.options) do
    local before = read_or_nil('ZRANK', key('limit-order:', limiter), task.id)
    if before and (limits.get(limiter) or {}).is_ordered then return limiter, before end
  end
  return nil
end

-- Returns whether a task has the first place under its ordered limit.
function order.is_first(task)
  return has_flag(task, FLAG.HAS_PLACE) and select(2, order.find_place(task)) == 0
end

-- Makes a ready task wait if other tasks are ahead of it under its ordered limit. Returns true if
-- the task now waits.
function order.hold_back(task)
  local limiter, before = order.find_place(task)
  if not limiter or before == 0 then return false end
  -- Use the task ID without a timestamp as the member. A task that is in a ready list twice is
  -- then added to the waiting set only once.
  limits.add_waiting(limiter, { task, task.id }, limits.FOREVER)
  return true
end

-- Adds a task to the sequence of its ordered limiter, unless it is already there. Returns an
-- error message if the task cannot be ordered.
function order.ensure_place(task)
  if has_flag(task, FLAG.HAS_PLACE) and order.find_place(task) then return nil end
  local limiter, refusal = ordered_key_of(task)
  if limiter and not refusal then give_late_place(task, limiter) end
  return refusal
end

-- Records that a worker has claimed a task only to fill in limit keys such as
-- "account:{account}". The task may turn out to be under an ordered limit. So younger tasks with
-- ordered limits must wait until its keys are known.
function order.note_filling(task)
  local KEPT_MS = 600000
  local can_be_ordered = limits.is_shard_0 and not option(task, OPTION.FLOW)
  if not can_be_ordered or redis.call('EXISTS', KEYS[1] .. 'ordered-limits') == 0 then return end
  add_places(KEYS[1] .. 'filling-keys', 0, task.id)
  redis.call('PEXPIRE', KEYS[1] .. 'filling-keys', KEPT_MS)
  may_be_filling = true
end

-- Returns whether a worker is still computing the limit keys of an older task. That task may turn
-- out to have the same ordered key, and would then go before `task`. `admitted` maps IDs to the
-- tasks that this call starts.
function order.is_older_being_filled(task, admitted)
  local STALE_MAX = 8
  local filling_key = KEYS[1] .. 'filling-keys'
  if may_be_filling == nil then may_be_filling = redis.call('EXISTS', filling_key) == 1 end
  if not may_be_filling then return false end
  local oldest = read_or_nil('ZRANGEBYLEX', filling_key, '-', '(' .. task.id, 'LIMIT', 0, STALE_MAX)
  for _, id in ipairs(oldest or {}) do
    local other = admitted[id] or load_record(id)
    local is_claimed = other and (admitted[id] or other.state == STATE.RUNNING)
    if is_claimed and option(other, OPTION.LIMIT_TEMPLATES) then return true end
    -- Drop the stale entry. The task's worker has died, or failed to compute the task's limit
    -- keys.
    redis.call('ZREM', filling_key, id)
  end
  return oldest ~= nil and #oldest == STALE_MAX
end

-- Moves the first task of an ordered limiter to its ready list, if the task is waiting and may
-- start. Returns false if the limiter's sequence of tasks is empty.
function order.wake(limiter)
  local first, entry = order.first(limiter)
  -- Remove leading IDs whose task is missing, unreadable or ended. They would block the tasks
  -- behind them forever.
  while not first and first_id(limiter) and work_left() > 0 do
    redis.call('ZPOPMIN', key('limit-order:', limiter))
    spend_work(WORK.PER_TRANSITION)
    first, entry = order.first(limiter)
  end
  if not first then
    if not first_id(limiter) then return false end
    limits.wake_at(limiter, now)
  end
  if not entry then return true end

  local room, later = limits.free_places_for(limiter, first)
  limits.first_waiting = limits.first_waiting or first
  if room == 0 then
    limits.wake_at(limiter, later)
    return true
  end
  redis.call('ZREM', key('limit-waiting:', limiter), limits.entries_of(first))
  limits.clean_up_if_empty(limiter)
  limits.push_by_age(first, entry)
  change_counter(first.queue, 'invited', 1)
  spend_work(WORK.PER_TRANSITION)
  return true
end

-- Removes an ending task from its ordered limiter's sequence, and wakes the next task.
function order.leave(task)
  remove_flag(task, FLAG.HAS_PLACE)
  for limiter in named_limiters(task.options) do
    if read_or_nil('ZREM', key('limit-order:', limiter), task.id) == 1 then
      -- Also remove the task from the waiting set. It can still be there if it had a stale entry
      -- in a ready list too, and was started or dropped through that entry.
      if read_or_nil('ZREM', key('limit-waiting:', limiter), task.id) == 1 then
        limits.clean_up_if_empty(limiter)
      end
      limits.release_place(limiter)
    end
  end
end

-- Puts an existing task at the end of an ordered limiter's sequence. The caller must write the
-- record.
function order.append(task, limiter)
  -- Remove the task from the sequence first, so that it goes to the end. It may just have been
  -- inserted by its creation time, when its declared options were applied.
  redis.pcall('ZREM', key('limit-order:', limiter), task.id)
  append_places(limiter, { task.id })
  add_flag(task, FLAG.HAS_PLACE)
end

return order
