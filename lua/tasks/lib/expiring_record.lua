--[[
tasks/lib/expiring_record: stores an ended task's record for as long as its result is promised.

tasks/lib/retention decides whether anything still needs the record.
]]
--- @import now from lib/clock
--- @import budget_field from limits/lib/budget
--- @import delete_arguments, has_spare_arguments from tasks/lib/delete_arguments
--- @import extend_result from tasks/lib/extend_result
--- @import list_spare_of_needed from tasks/lib/list_needed_data
--- @import mark_gone from tasks/lib/mark_gone
--- @import args_end, has_any_flag, has_flag, load_record, option from tasks/lib/record
--- @import list_spare from tasks/lib/spare_data
--- @import on_task_keys from tasks/lib/task_keys

-- Returns how long the record of an ended task is promised to stay. `text` is that record.
local function result_ttl_ms(task, text)
  -- Keep the record for a minimum time, so that the client that enqueued the task can still ask for
  -- the result.
  local least_s = 5
  -- Keep a large result for at least a minute if a client is waiting. The client's notification
  -- lives that long, and contains only a reference to the result.
  if task.reply_to ~= '-' and string.find(text, '\n@%d') then least_s = 60 end
  -- The listeners of messages that carry the task's budget may still spend from it.
  local kept_until = has_flag(task, FLAG.HAS_BUDGET) and budget_field(task, 'kept_until')
  if kept_until then least_s = math.max(least_s, math.ceil((kept_until - task.since) / 1000)) end
  local has_steps = has_flag(task, FLAG.HAS_JOURNAL)
    and redis.pcall('HEXISTS', KEYS[1] .. 'journal:' .. task.id, 'has_steps') == 1
  -- A deleted journal may have had steps, and deleting it must not shorten the result's life.
  local is_durable = has_steps or has_flag(task, FLAG.JOURNAL_DELETED)
  local default_s = (is_durable and KEPT_RESULTS.MS or KEPT_RESULTS.PROMISED_MS) / 1000
  return 1000 * math.max(least_s, tonumber(option(task, OPTION.RESULT_TTL) or default_s))
end

-- Makes sure that a task's ID is still recognized after its record expires in `ttl_ms`, so that a
-- repeated call creates no duplicate.
-- - A caller-chosen ID is remembered for another day; see tasks/lib/given_id.
-- - If the record expires while a client may still retry a call, a tombstone is stored; see
--   tasks/lib/mark_gone.
local function remember_id(task, ttl_ms)
  local KNOWN_ID_MS = 86400000
  local digest = option(task, OPTION.CONTENT_DIGEST)
  if digest then
    local known_ms = string.format('%.0f', ttl_ms + KNOWN_ID_MS)
    redis.call('SET', KEYS[1] .. 'known-id:' .. task.id, digest, 'PX', known_ms)
  end
  local since_end_ms = math.max(0, now - tonumber(task.since))
  if since_end_ms + ttl_ms >= REPEAT.WINDOW_MS then return end
  -- Store no tombstone for flow nodes and spawned tasks. A tombstone blocks reuse of the ID, but
  -- their flow or parent may need to recreate them with the same ID.
  if option(task, OPTION.FLOW) or option(task, OPTION.SPAWNED_BY) then return end
  mark_gone(task.id, task.fence)
end

-- Stores the record of a succeeded or cancelled task that nothing needs, for at least
-- `promised_ms`. Returns false, and stores nothing, if the task has no time left.
local function write_expiring_record(task, text, promised_ms)
  -- Cap the TTL, because Lua would write a larger number with an exponent.
  if promised_ms >= 1e14 then promised_ms = 1e14 - 1 end
  local ttl_ms = promised_ms
  local has_returned_none = string.sub(text, -5) == '\nnull'
  local has_value = task.state == STATE.SUCCEEDED and not has_returned_none
  if has_value and promised_ms < KEPT_RESULTS.MS and not option(task, OPTION.RESULT_TTL) then
    ttl_ms = extend_result(task, text, promised_ms)
  end
  if ttl_ms <= 0 then return false end
  redis.call('SET', KEYS[1] .. 't:' .. task.id, text, 'PX', string.format('%d', ttl_ms))
  if task.options ~= '' then remember_id(task, promised_ms) end
  if has_returned_none and redis.call('EXISTS', KEYS[1] .. 'short-of-memory') == 1 then
    list_spare('results', task.id, ttl_ms)
  end
  local HAS_MORE_KEYS = FLAG.HAS_CHECKPOINT
    .. FLAG.HAS_JOURNAL
    .. FLAG.NEEDS_OTHERS
    .. FLAG.HAS_BUDGET
    .. FLAG.HAS_OUTPUT
    .. FLAG.GOT_OWN_SIGNALS
  if string.find(text, '\n@', 1, true) or has_any_flag(task, HAS_MORE_KEYS) then
    on_task_keys(task.id, 'PEXPIRE', ttl_ms)
  end
  return true
end

-- Frees the memory of an ended task's arguments, journal and output, now or later. The record must
-- already be stored.
-- - If the task's queue was purged, the arguments are deleted now, unless the task is a flow node.
--   A retry of the flow would need them.
-- - For a purged flow node or a succeeded task, large arguments are marked as deletable for when
--   Redis runs low on memory. So are the journal and the output of a succeeded task.
local function release_data(ended)
  local deletes_now = has_flag(ended, FLAG.QUEUE_PURGED) and not option(ended, OPTION.FLOW)
  local is_large = args_end(ended) - ended.args_start >= LENGTH.SPARE_ARGUMENTS_MIN
    or string.sub(ended.text, ended.args_start, ended.args_start) == '@'
  local frees_arguments = deletes_now or is_large
  local frees_journal = has_any_flag(ended, FLAG.HAS_JOURNAL .. FLAG.HAS_OUTPUT)
  if not frees_arguments and not frees_journal then return end
  local is_needed = option(ended, OPTION.FLOW) or has_flag(ended, FLAG.NEEDED_BY_OTHERS)
  local list = is_needed and list_spare_of_needed or list_spare
  local ttl_ms = result_ttl_ms(ended, ended.text)
  if frees_journal and ended.state == STATE.SUCCEEDED then list('journals', ended.id, ttl_ms) end
  if not frees_arguments or not has_spare_arguments(ended) then return end
  if deletes_now then return delete_arguments(load_record(ended.id)) end
  list('arguments', ended.id, ttl_ms)
end

return {
  result_ttl_ms = result_ttl_ms,
  remember_id = remember_id,
  write_expiring_record = write_expiring_record,
  release_data = release_data,
}
