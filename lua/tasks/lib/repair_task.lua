--[[
tasks/lib/repair_task: makes everything that is stored about a task agree with its record.
]]
--- @import now from lib/clock
--- @import limits/lib/limit_state as limits
--- @import tasks/lib/dead_letters as dead_letters
--- @import remove_from_backlog from tasks/lib/finalize_task
--- @import tasks/lib/hold as hold
--- @import encode_ms, ready_list_of from tasks/lib/make_ready
--- @import push_ready, register_route from tasks/lib/push_ready
--- @import route_of, wake_workers from tasks/lib/ready_lists
--- @import args_end, has_any_flag, has_ended, has_flag, load_record, option from tasks/lib/record
--- @import release_claim from tasks/lib/release_claim
--- @import report_problem, zset_has from tasks/lib/repair
--- @import repair_permit_holder, repair_place from tasks/lib/repair_limits
--- @import fail_task, repair_suspended, repair_waiting from tasks/lib/repair_waits

local function repair_unreadable(id)
  if redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 0 or zset_has('dead', id) then return end
  local what = 'its record was not written by coordq'
  report_problem(id, nil, what, 'set aside as a dead letter', function()
    redis.call('ZADD', KEYS[1] .. 'dead', now, id)
  end)
end

local function repair_running(task)
  if not zset_has('lease', task.id .. '|' .. task.fence) then
    report_problem(task.id, task, 'it ran without a lease', 'released', function()
      release_claim(task, 'released', false)
    end)
  elseif
    has_any_flag(task, FLAG.CANCEL_REQUESTED .. FLAG.TOTAL_TIMEOUT_PASSED)
    and not has_flag(task, FLAG.CLEANS_UP)
    and redis.call('SISMEMBER', KEYS[1] .. 'cancels', task.id) == 0
  then
    report_problem(task.id, task, 'its cancel request was missing', 'requested again', function()
      redis.call('SADD', KEYS[1] .. 'cancels', task.id)
    end)
  end
end

local function repair_scheduled(task)
  if zset_has('due', task.id) then return end
  report_problem(task.id, task, 'it was scheduled without a due time', 'due now', function()
    redis.call('ZADD', KEYS[1] .. 'due', now, task.id)
    wake_workers(task.queue, ready_list_of(task), 1)
  end)
end

-- Adds a held task to ZSET held if it is missing, because workers find held tasks only there.
local function repair_held(task)
  if not has_flag(task, FLAG.HELD) or zset_has('held', task.id) then return end
  report_problem(task.id, task, 'a held task that was not listed', 'listed', function()
    hold.list(task.id)
  end)
end

local function repair_failed(task)
  if zset_has('dead', task.id) or has_flag(task, FLAG.PURGED) then return end
  report_problem(task.id, task, 'a dead letter that was not listed', 'listed', function()
    dead_letters.add(task)
  end)
end

-- Dead-letters a task whose separately stored arguments are gone. Returns whether they are gone.
local function repair_arguments(task)
  if string.sub(task.text, task.args_start, args_end(task)) ~= '@' then return false end
  if redis.call('EXISTS', KEYS[1] .. 'p:' .. task.id) == 1 then return false end
  local what = 'its arguments were gone'
  report_problem(task.id, task, what, 'it is a dead letter, "arguments-lost"', function()
    remove_from_backlog(task)
    fail_task(task, 'arguments-lost', 'its arguments were gone from Redis')
  end)
  return true
end

local function repair_total_timeout(task)
  local total_ms = option(task, OPTION.TOTAL_TIMEOUT)
  if not total_ms or has_any_flag(task, FLAG.TOTAL_TIMEOUT_PASSED .. FLAG.CLEANS_UP) then return end
  if zset_has('due', DUE.TOTAL_TIMEOUT .. task.id) then return end
  local what = 'its total timeout had no timer'
  report_problem(task.id, task, what, 'timeout restarted', function()
    local due_ms = string.format('%.0f', now + total_ms)
    redis.call('ZADD', KEYS[1] .. 'due', due_ms, DUE.TOTAL_TIMEOUT .. task.id)
  end)
end

local function repair_route(task)
  local list = ready_list_of(task)
  local route = route_of(list)
  if not string.find(route, '@', 1, true) then return end
  if redis.call('EXISTS', KEYS[1] .. 'ready:' .. task.queue .. ':' .. list) == 0 then return end
  if redis.call('ZSCORE', KEYS[1] .. 'routes', task.queue .. ' ' .. route) then return end
  report_problem(task.id, task, 'its requirements were not indexed', 'indexed', function()
    register_route(task.queue, route)
  end)
end

local function repair_fence(task)
  local last = redis.call('GET', KEYS[1] .. 'fence')
  if tonumber(task.fence) <= (tonumber(last or '0') or 0) then return end
  report_problem(task.id, task, 'the last fence was lower than its own', 'raised', function()
    redis.call('SET', KEYS[1] .. 'fence', task.fence)
  end)
end

local function repair_task(id)
  local task = load_record(id)
  if not task then return repair_unreadable(id) end
  repair_fence(task)
  local state = task.state
  if state == STATE.FAILED then return repair_failed(task) end
  if has_ended(task) then return end
  repair_total_timeout(task)
  repair_place(task)
  repair_held(task)
  if state == STATE.WAITING then return repair_waiting(task) end
  if state == STATE.SUSPENDED then return repair_suspended(task) end
  repair_permit_holder(task)
  if state == STATE.RUNNING then return repair_running(task) end
  if repair_arguments(task) then return end
  repair_route(task)
  if state == STATE.SCHEDULED then repair_scheduled(task) end
end

-- Restores a ready task that is neither in its ready list nor waiting for a limit. This is slow for
-- long lists.
local function repair_missing_entry(id)
  local task = load_record(id)
  if not task or task.state ~= STATE.READY then return end
  if limits.any_set() and limits.find_waiting(task) then return end
  local list = ready_list_of(task)
  local key = KEYS[1] .. 'ready:' .. task.queue .. ':' .. list
  local entry = task.since ~= '0' and id .. encode_ms(tonumber(task.since)) or id
  if zset_has('limit-waiting:~asking', entry) or zset_has('limit-waiting:~asking', id) then
    return
  end
  if redis.call('LPOS', key, entry) or entry ~= id and redis.call('LPOS', key, id) then return end
  report_problem(id, task, 'it was ready, but in no ready list', 'requeued', function()
    push_ready(task.queue, list, { entry })
  end)
end

return { repair_task = repair_task, repair_missing_entry = repair_missing_entry }
