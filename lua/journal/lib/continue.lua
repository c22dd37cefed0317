--[[
journal/lib/continue: gives a task new arguments and an empty journal, for ctx.continue_as_new.

The task keeps its ID, and therefore its budget, its output and its waiters. Each new journal begins
a *round*. From the second round on, per-round data is stored in these fields of journal:<id>, so
that it is deleted with the journal:
  continued      the round number
  chunks_before  how many chunks the earlier rounds have emitted outside steps, see tasks/emit
  n:<step>       how many chunks a step has emitted, see tasks/emit
  b:<name>       a blob that is still in use, see blobs/sweep

Data that is too large to delete here is removed in pages by journal/lib/earlier_rounds.
]]
--- @import blob_name from blobs/lib/adopt
--- @import restart_journal from journal/lib/requeue
--- @import send_to_shard from shards/lib/outbox
--- @import delete_checkpoint, save_checkpoint from tasks/lib/checkpoints
--- @import add_flag, has_any_flag from tasks/lib/record
--- @import replace_arguments from tasks/lib/replace_arguments
--- @import tasks/lib/retention as retention
--- @import tasks/lib/suspend as waits

-- Deletes a task's checkpoint, except for the signals that it has received, the approvals that it
-- has asked for, and the edges of earlier waits that still have to be removed.
local function reset_checkpoint(task)
  waits.withdraw(task)
  local fields = { 'signals', 'first_requests', 'unwatch' }
  local kept = redis.pcall('HMGET', KEYS[1] .. 'checkpoint:' .. task.id, unpack(fields))
  delete_checkpoint(task)
  for at, field in ipairs(fields) do
    if kept[at] then save_checkpoint(task, field, kept[at]) end
  end
end

local function begin_round(task, args)
  local key = KEYS[1] .. 'journal:' .. task.id
  local old =
    redis.pcall('HMGET', key, 'chunks_before', 'n:""', 'has_clean_up', 'has_steps', 'cancel_reason')
  local steps_key = KEYS[1] .. 'output-steps:' .. task.id
  local chunks_before = old[1] or redis.pcall('HMGET', steps_key, 'n:""')[1]
  local chunks = (tonumber(chunks_before) or 0) + (tonumber(old[2]) or 0)
  restart_journal(task)
  redis.call('HSET', key, 'continued', task.version, 'chunks_before', chunks)
  if old[3] then redis.call('HSET', key, 'has_clean_up', 1) end
  if old[4] then redis.call('HSET', key, 'has_steps', 1) end
  if old[5] then redis.call('HSET', key, 'cancel_reason', old[5]) end
  local blob = blob_name(args)
  if blob then redis.call('HSET', key, 'b:' .. blob, 1) end
end

-- Deletes the records that deduplicate the task's spawns and messages, so that it can send new ones
-- after ctx.continue_as_new. Schedules journal/lib/earlier_rounds to free the remaining data.
local function forget_round(task)
  local key = KEYS[1] .. 'spawned:' .. task.id
  local fields = tonumber(redis.pcall('HLEN', key)) or 0
  local forgotten = fields + (tonumber(redis.pcall('HGET', key, 'forgotten')) or 0)
  local needed = tonumber(redis.pcall('LLEN', KEYS[1] .. 'needs:' .. task.id)) or 0
  redis.call('UNLINK', key)
  redis.call('HSET', key, 'forgotten', forgotten, 'needs_left', needed, 'budget_cursor', 0)
  add_flag(task, FLAG.NEEDS_OTHERS)
  retention.review(task.id)
  -- A task that keeps no other task's record alive has nothing to clean up on other shards.
  if needed == 0 then return end
  local shards = tonumber(redis.call('HGET', KEYS[1] .. 'meta', 'shards')) or 1
  local own_shard = tonumber(string.sub(task.id, 10, 11), 32)
  for shard = 0, shards - 1 do
    if shard ~= own_shard then send_to_shard(shard, 'continued', task.id) end
  end
end

-- Resets a task for ctx.continue_as_new. The caller must write the record and make the task ready.
local function continue_as_new(task, args)
  replace_arguments(task, args)
  reset_checkpoint(task)
  begin_round(task, args)
  if has_any_flag(task, FLAG.NEEDS_OTHERS .. FLAG.HAS_BUDGET) then forget_round(task) end
  task.attempt = 0
  task.crashes = 0
end

return { continue_as_new = continue_as_new }
