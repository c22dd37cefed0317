--[[
tasks/lib/drop_kept_results: deletes the oldest results that tasks/lib/keep_results has listed.
]]
--- @import now from lib/clock
--- @import spend_work, work_left from lib/work
--- @import expire_task_in from tasks/lib/expire_result
--- @import result_ttl_ms from tasks/lib/expiring_record
--- @import load_record from tasks/lib/record

-- Leaves a task only the time that it was promised. The list may be outdated: the task can be gone,
-- or have no expiry because another task needs it, or its ID can belong to a new task.
local function end_extension(id)
  local key = KEYS[1] .. 't:' .. id
  local task = load_record(id)
  if not task or task.state ~= STATE.SUCCEEDED then return end
  local left_ms = math.max(0, tonumber(task.since) + result_ttl_ms(task, task.text) - now)
  if redis.call('PTTL', key) > left_ms then expire_task_in(task, left_ms) end
end

-- Ends the extensions of concatenated IDs. Returns those for which the work budget did not suffice.
local function end_extensions(ids)
  local WORK_PER_TASK = 4
  local at = 1
  while at <= #ids and work_left() > 0 do
    end_extension(string.sub(ids, at, at + LENGTH.ID - 1))
    spend_work(WORK_PER_TASK)
    at = at + LENGTH.ID
  end
  return string.sub(ids, at)
end

-- Drops pages until about `wanted_bytes` are freed, and those whose results have expired. Returns
-- the bytes freed, and whether the call has made progress.
local function drop_kept_results(wanted_bytes)
  local key = KEYS[1] .. 'kept-results'
  local freed_bytes = 0
  local work_before = work_left()
  while work_left() > 0 do
    local page = redis.pcall('LINDEX', key, 0)
    if type(page) ~= 'string' then
      redis.call('DEL', key, key .. ':bytes')
      break
    end
    local last_ms, bytes, ids = string.match(page, '^(%d+) (%d+) (%w*)$')
    local age_ms = now - (tonumber(last_ms) or 0)
    local has_expired = age_ms >= KEPT_RESULTS.MS
    local is_wanted = freed_bytes < wanted_bytes and age_ms >= KEPT_RESULTS.PROMISED_MS
    if not has_expired and not is_wanted then break end
    local ids_left = has_expired and '' or end_extensions(ids)
    if ids_left == '' then
      redis.call('LPOP', key)
      redis.pcall('INCRBY', key .. ':bytes', string.format('%d', -(tonumber(bytes) or 0)))
      freed_bytes = freed_bytes + (tonumber(bytes) or 0)
      spend_work(WORK.PER_TRANSITION)
    else
      redis.call('LSET', key, 0, last_ms .. ' ' .. bytes .. ' ' .. ids_left)
    end
  end
  return freed_bytes, work_left() < work_before
end

return { drop_kept_results = drop_kept_results }
