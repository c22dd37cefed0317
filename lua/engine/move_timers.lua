--[[
engine/move_timers: shifts leases and timers after a clock step, to preserve their remaining time.

A clock step is a jump of Redis's clock, for example after a failover.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  from_ms   the last known time before the step, see engine/lib/clock_steps
ARGV[2]  step_ms   how far the clock jumped, negative if it jumped back
ARGV[3]  cursor    "" for the first call, then the cursor that the previous call returned. Repeat
                   until the returned cursor is "".

Returns  {cursor}

If the clock jumped by an hour, only the times in about the hour after `from_ms` are moved. Moving a
time takes it out of that range, so a repeated or concurrent call moves nothing twice. Later times
are left alone, since the jump is small compared with their remaining time.

After a step forward, only the leases of tasks and messages move. After a step back, so do retries,
pauses and coordq's own timers. A task's initial delay, waits and timeouts do not move. They may
stand for a time of day, and so must not fire early.
]]
--- @import now from lib/clock
--- @import read_cursor, scan_members from lib/pages
--- @import spend_work, work_left from lib/work
--- @import load_record from tasks/lib/record

local PAGE = 100
local OVERDUE_MS = 60000
local LEASE_MIN_MS = 10000
local server_key = KEYS[1] .. 'marks:server'
local step_ms = tonumber(ARG.step_ms)
local is_back = step_ms < 0
-- After the clock has jumped back, timers that were already overdue are in the future again. Start
-- the range earlier to include them.
local first_ms = tonumber(ARG.from_ms) - (is_back and math.min(-step_ms / 2, OVERDUE_MS) or 0)
local end_ms = first_ms + math.abs(step_ms)

-- Each moved_* function returns the new time of a ZSET member, or nil to leave it unchanged.

local function moved_time(at_ms)
  if is_back and at_ms <= now then return nil end
  return math.max(now, at_ms + step_ms)
end

-- Returns a lease's new expiry after Redis's clock has jumped. After a jump back, the lease may
-- already have been renewed with the new time, and moving it would end it too early. So it is never
-- shortened to less than LEASE_MIN_MS from now.
local function moved_lease(at_ms)
  if not is_back then return moved_time(at_ms) end
  return math.min(at_ms, math.max(now + LEASE_MIN_MS, at_ms + step_ms))
end

local function moved_timer(at_ms, member)
  local kind = string.match(member, '^%l?')
  if kind == DUE.QUEUE_TIMEOUT or kind == DUE.TOTAL_TIMEOUT or kind == DUE.WAIT_TIMEOUT then
    return nil
  end
  -- A member without a lowercase prefix is a task ID, and stands for that task's delay or retry.
  if kind ~= '' then return moved_time(at_ms) end
  local task = load_record(member)
  spend_work(task and #task.text / WORK.BYTES_PER_UNIT or 0)
  local has_run = task and task.fence ~= '0'
  return has_run and moved_time(at_ms) or nil
end

-- Shifts the scores of a ZSET's members. Returns true if the work budget ran out first.
local function move_members(name, moved, progress)
  local key = KEYS[1] .. name
  progress.kept = progress.kept or 0
  while not progress.is_done do
    local rank = redis.call('ZCOUNT', key, '-inf', string.format('(%.1f', first_ms)) + progress.kept
    local page = redis.call('ZRANGE', key, rank, rank + PAGE - 1, 'WITHSCORES')
    for i = 1, 2 * PAGE, 2 do
      local at_ms = tonumber(page[i + 1])
      if not at_ms or at_ms >= end_ms then
        progress.is_done = true
        break
      end
      if work_left() <= 0 then return true end
      local new_ms = moved(at_ms, page[i]) or at_ms
      if new_ms ~= at_ms then redis.call('ZADD', key, string.format('%.0f', new_ms), page[i]) end
      if first_ms <= new_ms and new_ms < end_ms then progress.kept = progress.kept + 1 end
      spend_work(4)
    end
  end
end

local function move_deliveries(group, progress)
  return move_members('bus:in-flight:' .. group, moved_lease, progress)
end

-- Shortens the TTL of lock keys after Redis's clock has jumped back. The jump has extended their
-- TTL, so they would block other processes for too long.
local function move_expiries()
  for _, name in ipairs({ 'leader', 'schedules-turn', 'reclaim-grace' }) do
    local left_ms = redis.call('PTTL', KEYS[1] .. name)
    if left_ms > -step_ms then
      redis.call('PEXPIRE', KEYS[1] .. name, string.format('%d', moved_lease(now + left_ms) - now))
    end
  end
end

-- Shifts all affected leases and timers. Returns true if the work budget ran out first.
local function move_all(state)
  local function move(name, moved)
    state[name] = state[name] or {}
    return move_members(name, moved, state[name])
  end
  if move('lease', moved_lease) or move('worker-leases', moved_lease) then return true end
  state.groups = state.groups or {}
  if scan_members('HSCAN', KEYS[1] .. 'bus:groups', state.groups, move_deliveries) then
    return true
  end
  if not is_back then return false end
  return move('workers', moved_time)
    or move('bus:consumer-heartbeats', moved_time)
    or move('pauses', moved_time)
    or move('due', moved_timer)
end

-- At maxmemory, Redis allows a script's writes only if the first needs no memory, like PERSIST.
redis.call('PERSIST', server_key)
local step_from, pending = unpack(redis.call('HMGET', server_key, 'step_from', 'step_pending'))
-- Do nothing if this clock jump was already handled. Handling it again would wrongly shift the
-- timers that were set since.
if step_from ~= ARG.from_ms or pending ~= '1' then return { '' } end
local state = read_cursor(ARG.cursor)
if move_all(state) then return { cjson.encode(state) } end
if is_back then move_expiries() end
redis.call('HDEL', server_key, 'step_pending')
return { '' }
