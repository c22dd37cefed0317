--[[
tasks/lib/expire_result: expires a task's record early if the task returned None.

This removes the same keys as the result TTL would. The keys that detect duplicate enqueues are not
affected: STRING known-id:<id>, and unique keys that are held for a fixed time.
]]
--- @import now from lib/clock
--- @import is_started_by_owner from lib/features
--- @import is_on_other_shard from shards/lib/outbox
--- @import mark_gone from tasks/lib/mark_gone
--- @import has_flag, load_record, option, outcome_of from tasks/lib/record
--- @import on_task_keys from tasks/lib/task_keys

-- Returns whether the task that spawned `task` may still run. Such a parent may yet ask for the
-- result, even if it spawned the child as detached.
local function has_open_parent(task)
  local parent_id = option(task, OPTION.SPAWNED_BY)
  if not parent_id then return false end
  if is_on_other_shard(parent_id) then return true end
  local parent = load_record(parent_id)
  return parent and parent.state ~= STATE.SUCCEEDED
end

local function has_spare_result(task)
  if task.state ~= STATE.SUCCEEDED or outcome_of(task) ~= 'null' then return false end
  -- Streamed output is worth keeping, even if the result is None.
  if has_flag(task, FLAG.HAS_OUTPUT) then return false end
  if option(task, OPTION.FLOW) or is_started_by_owner(task.options) then return false end
  return not has_open_parent(task)
end

local function expire_task_in(task, keep_ms)
  local text = string.format('%d', keep_ms)
  redis.call('PEXPIRE', KEYS[1] .. 't:' .. task.id, text)
  local has_only_record = task.flags == FLAG.NONE and not string.find(task.text, '\n@', 1, true)
  if not has_only_record then on_task_keys(task.id, 'PEXPIRE', text) end
end

-- Expires a task's record early if nothing needs it. Returns the number of bytes freed.
local function expire_result(task)
  local key = KEYS[1] .. 't:' .. task.id
  if not has_spare_result(task) then return 0 end
  local window_left_ms = tonumber(task.since) + REPEAT.WINDOW_MS - now
  -- If a client was waiting, keep the record briefly in case its notification is lost.
  local keep_ms = task.reply_to ~= '-' and math.max(0, window_left_ms) or 0
  -- Leave the record alone if it expires soon enough anyway, or if it has no expiry (PTTL is -1). A
  -- record has no expiry while a task, flow or hook still needs it.
  if redis.call('PTTL', key) <= keep_ms then return 0 end
  if window_left_ms > keep_ms then mark_gone(task.id, task.fence) end
  expire_task_in(task, keep_ms)
  return keep_ms == 0 and #key + #task.text or 0
end

return { expire_task_in = expire_task_in, expire_result = expire_result }
