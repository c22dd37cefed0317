--[[
tasks/get_task: returns a task's record, with details such as its place in the queue.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  id        the task ID
ARGV[2]  args      1 to also fetch large arguments, which have their own key, or 0 to omit them

Returns  {record, args, progress, lease_left_ms, due_in_ms, position, queue_fields, expires_in_ms,
          total_left_ms, now_ms, turn, waiting, kept_ms, retention, put_backs, place, unread}
         {record}   the record was not written by coordq
         {}         there is no such task

Values that do not apply to the task are nil. `expires_in_ms` and `total_left_ms` are the times
until its queue timeout and its total timeout.

  record     the task's record. A large error is included in full, but a large result is not; see
             tasks/lib/outcome
  position   how many entries are ahead of the task in its ready list; -1 if more than 1,000
  turn       for a ready task under tenant fairness: {its tenant's weight, the total weight of the
             competing tenants, tenants ahead, number of tenants}. The total is estimated from the
             first 1,000 tenants
  waiting    if the task waits for a limit: {tasks ahead, the limiter's fields as in limits/get}
  kept_ms    how much longer a ready task keeps the permits of its last run
  retention  for an ended task that other tasks need or have waited for: {flags, the number of tasks
             that need it, the first such task's ID}
  put_backs  {count, reason} of the latest runs that used no attempt; see tasks/lib/put_backs
  place      for a task with an ordered limit: {limiter, tasks ahead, total tasks, the first task's
             ID}
  unread     the number of unread signals to its unique key, see tasks/lib/unread_signals
]]
--- @import now from lib/clock
--- @import limits/lib/limit_state as limits
--- @import limits/lib/ordered_waiting as order
--- @import ready_list_of from tasks/lib/make_ready
--- @import with_outcome from tasks/lib/outcome
--- @import get_queue_settings from tasks/lib/queue
--- @import has_any_flag, has_ended, has_flag, parse_record from tasks/lib/record
--- @import tasks/lib/tenant_fairness as fairness

local id = ARG.id
local text = redis.call('GET', KEYS[1] .. 't:' .. id)
if not text then return {} end
local task = parse_record(text)
if not task then return { text } end

local function ms_left(key, member)
  local score = redis.call('ZSCORE', KEYS[1] .. key, member)
  return score and math.floor(tonumber(score) - now)
end

local function lease_left_ms()
  local left_ms = ms_left('lease', id .. '|' .. task.fence)
  local has_own_lease = not left_ms or now + left_ms < LEASE.FIRST_WORKER_SCORE
  if has_own_lease then return left_ms end
  return ms_left('worker-leases', string.match(task.worker, '^[^/]*'))
end

local position = false
if task.state == STATE.READY then
  local key = KEYS[1] .. 'ready:' .. task.queue .. ':' .. ready_list_of(task)
  position = -1
  local entries = redis.call('LRANGE', key, 0, 999)
  for i, entry in ipairs(entries) do
    if string.sub(entry, 1, LENGTH.ID) == id then
      position = i - 1
      break
    end
  end
end
-- Returns the reply field `turn`, which gives the tenant's weight and how many other tenants will
-- be served first. Returns false if tenant fairness is off, or if the tenant is not waiting for a
-- turn.
local function turn_of(fair_list, tenant)
  if get_queue_settings(task.queue).unfair then return false end
  local key = KEYS[1] .. 'fair:' .. task.queue .. ':' .. fair_list
  local before = redis.call('ZRANK', key, tenant)
  local tenants = redis.call('ZRANGE', key, 0, 999)
  if not before then return false end
  local known = fairness.weights_at(task.queue, { tenant, unpack(tenants) })
  local total = 0
  for i = 2, #known do
    total = total + 1 / fairness.stride_for(known[i])
  end
  local amount = redis.call('ZCARD', key)
  return {
    fairness.format_pass(1 / fairness.stride_for(known[1])),
    fairness.format_pass(total * amount / #tenants),
    before,
    amount,
  }
end

-- Returns the limit that a ready task waits for, and the task's position there.
local function limit_status()
  if task.state ~= STATE.READY or not limits.any_set() then return false end
  local limiter, at = limits.find_waiting(task)
  return limiter and { at, unpack(limits.describe(limiter)) } or false
end

-- Returns the reply field `retention`, which shows the tasks that still need this ended task.
local function retention_status()
  local FLAGS = FLAG.NEEDED_BY_OTHERS
    .. FLAG.PURGED
    .. FLAG.END_PROPAGATED
    .. FLAG.RELEASED_NEEDS
    .. FLAG.OUTCOME_USED
  if not has_ended(task) or not has_any_flag(task, FLAGS) then return false end
  local key = KEYS[1] .. 'needed-by:' .. id
  -- Use pcall, so that a key of the wrong type does not keep the task from being inspected. pcall
  -- then returns an error table, for which `tonumber` and `[1]` give nil, so the defaults apply.
  return {
    task.flags,
    tonumber(redis.pcall('ZCARD', key)) or 0,
    redis.pcall('ZRANGE', key, 0, 0)[1] or '',
  }
end

local function put_backs()
  if not has_flag(task, FLAG.WAS_PUT_BACK) then return false end
  -- With pcall, a key of the wrong type reads as an empty hash instead of failing the script.
  local fields = redis.pcall('HMGET', KEYS[1] .. 'put-backs:' .. id, 'count', 'reason')
  return { tonumber(fields[1]) or 0, fields[2] or '' }
end

local function place_status()
  if not has_flag(task, FLAG.HAS_PLACE) then return false end
  local limiter, before = order.find_place(task)
  if not limiter then return false end
  local key = KEYS[1] .. 'limit-order:' .. limiter
  return { limiter, before, redis.call('ZCARD', key), redis.call('ZRANGE', key, 0, 0)[1] }
end

local function count_unread()
  if not has_flag(task, FLAG.GOT_OWN_SIGNALS) then return 0 end
  -- With pcall, a key of the wrong type reads as an empty hash instead of failing the script.
  local count = redis.pcall('HMGET', KEYS[1] .. 'unread-signals:' .. id, 'count')[1]
  return tonumber(count or 0) or 0
end

task.id = id
local fair_list, tenant = string.match(ready_list_of(task), '^([^~]*~)(.+)$')
return {
  with_outcome(task, 0),
  ARG.args == '1' and redis.call('GET', KEYS[1] .. 'p:' .. id),
  redis.call('GET', KEYS[1] .. 'progress:' .. id),
  task.state == STATE.RUNNING and lease_left_ms(),
  task.state == STATE.SCHEDULED and ms_left('due', id),
  position,
  redis.call('HGETALL', KEYS[1] .. 'queue:' .. task.queue),
  ms_left('due', DUE.QUEUE_TIMEOUT .. id),
  ms_left('due', DUE.TOTAL_TIMEOUT .. id),
  now,
  task.state == STATE.READY and tenant and turn_of(fair_list, tenant) or false,
  limit_status(),
  task.state == STATE.READY and ms_left('due', DUE.KEPT_PERMITS .. id) or false,
  retention_status(),
  put_backs(),
  place_status(),
  count_unread(),
}
