--[[
tasks/purge_results: deletes succeeded and cancelled tasks before they expire, in pages.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  queue     the queue whose tasks to delete, or "" for all queues
ARGV[2]  name      the task name to match, or "" for any name
ARGV[3]  before_ms tasks that ended after this time are kept
ARGV[4]  cursor    "" to begin, then the cursor from the previous reply, which is "" when done

Returns  {cursor, {deleted}}, where `deleted` is the number of tasks that this call deleted

Ended tasks are in no index, so this scans the keys. A task that is still needed is deleted later
(see tasks/lib/retention), and is not counted. A flow can only be deleted as a whole, so its tasks
are skipped if `queue` or `name` is given. A failed flow stays while it has a dead letter.
]]
--- @once
--- @include flows/lib/delete_flow
--- @include lib/work
--- @include tasks/lib/finalize_task
local FLOW_PAGE = 25
local ENDED_FLOW_STATES = { succeeded = true, cancelled = true, failed = true, swept = true }
local before_ms = tonumber(ARG.before_ms)
local deleted = 0
-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', KEYS[1] .. 'lease')

local function is_wanted(task)
  if task.state ~= STATE.SUCCEEDED and task.state ~= STATE.CANCELLED then return false end
  if ARG.queue ~= '' and task.queue ~= ARG.queue then return false end
  if ARG.name ~= '' and task.name ~= ARG.name then return false end
  return tonumber(task.since) <= before_ms and not has_flag(task, FLAG.PURGED)
end

-- Deletes a batch of a flow's tasks, if the flow has ended and matches the filter. Returns false if
-- more of its tasks remain to be deleted.
local function delete_ended_flow(flow, may_have_failed)
  if ARG.queue ~= '' or ARG.name ~= '' then return true end
  local state, ended_ms = unpack(redis.pcall('HMGET', KEYS[1] .. 'flow:' .. flow, 'state', 'ended'))
  if not ENDED_FLOW_STATES[state] or (state == 'failed' and not may_have_failed) then
    return true
  end
  if (tonumber(ended_ms) or 0) > before_ms then return true end
  local answer, tasks = delete_flow_page(flow, FLOW_PAGE)
  deleted = deleted + tasks
  spend_work(WORK.PER_TRANSITION * tasks)
  return answer ~= 'more'
end

-- Deletes a task. If the task belongs to a flow, starts deleting the whole flow instead. Returns
-- the flow ID if more of that flow remains to be deleted.
local function delete_task(task)
  local flow = option(task, OPTION.FLOW)
  if flow then return not delete_ended_flow(flow) and flow or nil end
  get_retention().delete(task.id)
  deleted = deleted + 1 - redis.call('EXISTS', KEYS[1] .. 't:' .. task.id)
  spend_work(WORK.PER_TRANSITION)
end

-- Returns the flow ID if `task` is the first task of a failed flow, and otherwise nil. Ignoring the
-- flow's other tasks ensures that the caller examines each flow only once.
local function failed_flow_of(task)
  local flow = ARG.queue == '' and ARG.name == '' and option(task, OPTION.FLOW)
  if not flow or redis.pcall('HGET', KEYS[1] .. 'flow:' .. flow, 'state') ~= 'failed' then
    return
  end
  return redis.pcall('LINDEX', KEYS[1] .. 'flow:' .. flow .. ':ids', 0) == task.id and flow or nil
end

local place = ARG.cursor ~= '' and cjson.decode(ARG.cursor) or { ids = {} }

-- Checks the next page of a failed flow's tasks, and skips the flow if one of them is a dead
-- letter.
local function search_for_dead_letter()
  local key = KEYS[1] .. 'flow:' .. place.flow .. ':ids'
  local ids = redis.call('LRANGE', key, place.search_at, place.search_at + FLOW_PAGE - 1)
  place.search_at = #ids == FLOW_PAGE and place.search_at + FLOW_PAGE or nil
  spend_work(#ids)
  for _, id in ipairs(ids) do
    if redis.call('ZSCORE', KEYS[1] .. 'dead', id) then
      place.flow, place.search_at = nil, nil
      return
    end
  end
end

local function visit_next_task()
  local task = load_record(table.remove(place.ids))
  place.flow = task and failed_flow_of(task)
  if place.flow then
    place.search_at = 0
  elseif task and is_wanted(task) then
    place.flow = delete_task(task)
  end
end

local function is_done()
  return place.scan == '0' and #place.ids == 0 and not place.flow
end

while work_left > 0 and not is_done() do
  spend_work(2)
  if place.search_at then
    search_for_dead_letter()
  elseif place.flow then
    if delete_ended_flow(place.flow, true) then place.flow = nil end
  elseif #place.ids > 0 then
    visit_next_task()
  else
    local page = redis.call('SCAN', place.scan or '0', 'MATCH', KEYS[1] .. 't:*', 'COUNT', '100')
    place.scan = page[1]
    for i, key in ipairs(page[2]) do
      place.ids[i] = string.sub(key, -LENGTH.ID)
    end
    spend_work(WORK.PER_TRANSITION)
  end
end
-- Release the records that were retained only for the deleted tasks. Do so now, with a fresh work
-- budget (lib/work), because there might be no worker to do it later.
set_work_left(WORK.PER_CALL)
flush_changes()
return { is_done() and '' or cjson.encode(place), { deleted } }
