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
are skipped if `queue` or `name` is given. A flow stays while it has a dead letter.
]]
--- @once
--- @import set_work_left, spend_work, work_left from lib/work
--- @import delete_flow_page from flows/lib/delete_flow
--- @import find_kept_task from flows/lib/find_kept_task
--- @import flush_changes from tasks/lib/finalize_task
--- @import has_flag, load_record, option from tasks/lib/record
--- @import tasks/lib/retention as retention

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

-- Returns whether `task` is the first task of a flow that has ended and matches the filter.
-- Ignoring the flow's other tasks ensures that each flow is examined only once.
local function begins_wanted_flow(task, flow)
  if ARG.queue ~= '' or ARG.name ~= '' then return false end
  local key = KEYS[1] .. 'flow:' .. flow
  local state, ended_ms = unpack(redis.pcall('HMGET', key, 'state', 'ended'))
  if not ENDED_FLOW_STATES[state] or (tonumber(ended_ms) or 0) > before_ms then return false end
  return redis.pcall('LINDEX', key .. ':ids', 0) == task.id
end

local place = ARG.cursor ~= '' and cjson.decode(ARG.cursor) or { ids = {} }

-- Checks the next page of a flow's tasks, and skips the flow if one of them has to be kept.
local function search_flow()
  local found = find_kept_task(place.flow, place.search_at)
  place.search_at = tonumber(found)
  if type(found) == 'string' then place.flow = nil end
end

local function delete_flow_tasks()
  local answer, tasks = delete_flow_page(place.flow, FLOW_PAGE)
  deleted = deleted + tasks
  spend_work(WORK.PER_TRANSITION * tasks)
  if answer ~= 'more' then place.flow = nil end
end

local function visit_next_task()
  local task = load_record(table.remove(place.ids))
  local flow = task and option(task, OPTION.FLOW)
  if flow and begins_wanted_flow(task, flow) then
    place.flow, place.search_at = flow, 0
  elseif task and not flow and is_wanted(task) then
    retention.delete(task.id)
    deleted = deleted + 1 - redis.call('EXISTS', KEYS[1] .. 't:' .. task.id)
    spend_work(WORK.PER_TRANSITION)
  end
end

local function is_done()
  return place.scan == '0' and #place.ids == 0 and not place.flow
end

while work_left() > 0 and not is_done() do
  spend_work(2)
  if place.search_at then
    search_flow()
  elseif place.flow then
    delete_flow_tasks()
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
