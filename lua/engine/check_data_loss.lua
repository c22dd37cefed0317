--[[
engine/check_data_loss: detects lost writes, evicted keys and clock jumps, and reports each once.

The script stores a timestamp, called a *mark*, about once a second. Callers remember the last mark
that they saw, and the script checks that it still exists.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  known     the mark to check, as returned by an earlier call, or 0 if the caller has none
ARGV[2]  marking   1 to add a mark, unless there is a recent one
                   0 to write only if there is a loss to report
                   "last" in the final call of a worker or supervisor that is stopping
ARGV[3]  kind      the kind of server: "plain", "cluster", "embedded", ...
ARGV[4]  durable   1 to assume the durability mode "replicas" if Redis has lost the setting, else 0
ARGV[5]  logger    the name of the calling worker or supervisor, which logs the reports that are
                   assigned to it; "" for other callers
ARGV[6]  repaired_ms  when the embedded server last started from a damaged file, or 0 if it never
                      has
ARGV[7]  ahead_ms  how much further Redis's clock has advanced than the caller's monotonic clock, or
                   0

Returns  {first, last, added, missing, durable, now_ms, step, {report, ...}}
         first     the oldest mark if `durable` is 1, otherwise 0
         last      the newest mark; 0 if there is none
         added     1 if this call has added a mark
         missing   1 if the mark `known` was lost
         durable   1 if calls wait for all replicas
         step      {from_ms, step_ms, status} if Redis's clock has jumped and the caller is a
                   `logger`, otherwise false. After a jump, call engine/move_timers. status
                   is "new" if this call found the jump, or "pending" if an earlier call did
         report    one detected problem, as {since_ms, until_ms, kind, logger, new}, oldest first.
                   The times bound the affected period, and since_ms is 0 if all data was lost.
                   `kind` is a LOSS code. `new` is 1 if this call created the report.

Redis only loses its most recent writes, so a missing mark proves a loss, and the neighbouring marks
bound the period. A counter would not work, because a new process could raise it past the lost
value.

Marks cannot reveal the loss of writes made after the last mark. So a change of the server is
reported too, as a possible loss, unless it looks like a clean restart (see judge_restart), or is a
failover while calls waited for the replicas (see find_protection).

  ZSET marks        the first mark and the newest ones, each with itself as its score
  HASH marks:server the server that has written the last mark, see read_server. `watcher` is the
                    worker or supervisor that last wrote a mark, or "" after the fleet has stopped.
                    `last_event` is the newest event at the time of that stop. See also
                    engine/lib/clock_steps
  LIST data-losses  "<since_ms> <until_ms> <kind> <logger>", oldest first

A Redis user without write permission gets the same reports, but they are not stored.
]]
--- @import now from lib/clock
--- @import add_event, write_events from lib/event
--- @import try from lib/optional_commands
--- @import find_clock_step from engine/lib/clock_steps

local MARK_EVERY_MS = 950 -- Slightly under a second, to allow for jitter between calls.
local MARKS_MAX = 600
local REPORTS_MAX = 50
local REPORT_KEPT_MS = 7 * 86400000
-- How long clients may keep writing to a replaced primary before they ask the Sentinels again.
local OVERLAP_MS = 1500
local QUICK_RESTART_MS = 15000 -- A restart within this time cannot have been a machine crash.
local CONFIRM_MS = 10000
-- How long after Redis's start to wait for the worker or supervisor that can confirm a clean
-- restart. This is long because Redis must first load its data.
local LOADING_MAX_MS = 120000
local EVICTION_PAUSE_MS = 600000 -- Evictions that are closer together than this share one report.
local marks_key = KEYS[1] .. 'marks'
local server_key = KEYS[1] .. 'marks:server'
local reports_key = KEYS[1] .. 'data-losses'
local setting, protected_id, protected, was_protected = unpack(
  redis.call(
    'HMGET',
    KEYS[1] .. 'meta',
    'durability',
    'replication_id',
    'protected',
    'was_protected'
  )
)
-- Prefer the stored setting, since an idle client may not know that it has changed.
local is_strict = setting == 'replicas' or (not setting and ARG.durable == '1')

local function digit(is_true)
  return is_true and 1 or 0
end

local function mark_at(rank)
  return tonumber(redis.call('ZRANGE', marks_key, rank, rank)[1]) or 0
end

local function read_fields(key)
  local words = redis.call('HGETALL', key)
  local fields = {}
  for i = 1, #words, 2 do
    fields[words[i]] = words[i + 1]
  end
  return fields
end

local stored = read_fields(server_key)
local changed_fields = {}

-- Buffers changes to HASH marks:server, which one HSET writes at the end of the script.
local function store(fields)
  for name, value in pairs(fields) do
    local text = type(value) == 'number' and string.format('%d', value) or value
    if stored[name] ~= text then
      stored[name] = text
      table.insert(changed_fields, name)
      table.insert(changed_fields, text)
    end
  end
end

-- Returns when the newest loss-detection timestamp, `last`, was written. Normally that is its own
-- value. If the clock has jumped back, `last` lies in the future, so this returns the clock reading
-- in the field `seen` instead.
local function time_of_mark(last)
  return last > now and tonumber(stored.seen) or last
end

-- Returns the server's identity and its persistence and eviction settings, or nil for fakeredis.
local function read_server()
  if ARG.kind == 'fake' then return nil end
  local info = try('INFO', 'server', 'replication', 'persistence', 'memory', 'stats')
    or try('INFO')
    or ''
  local function field(name)
    local _, colon = string.find(info, '\n' .. name .. ':', 1, true)
    return colon and string.match(info, '^%S*', colon + 1)
  end
  local uptime_s = tonumber(field('uptime_in_seconds'))
  local policy = field('maxmemory_policy') or 'noeviction'
  return {
    run = field('run_id') or '',
    replid = field('master_replid') or '',
    earlier_replid = field('master_replid2') or '',
    started_ms = uptime_s and now - uptime_s * 1000,
    -- This identifies the Redis process even if INFO is denied, because the memory address of a Lua
    -- table differs between processes.
    interpreter = string.sub(tostring(redis), -9),
    aof = field('aof_enabled') or '0',
    may_evict = policy ~= 'noeviction' and field('maxmemory') ~= '0',
    evicted = tonumber(field('evicted_keys')),
  }
end

-- Returns nil if this is the same Redis process as at the last recorded check. Otherwise returns
-- how it was replaced: "restart", "failover", "move" (to another Cluster node) or "unknown".
local function find_other_server(server, last)
  local run, replid, interpreter = stored.run, stored.replid, stored.interpreter
  if not run then return nil end
  if run == '' or server.run == '' or not server.started_ms then
    return interpreter ~= server.interpreter and 'unknown' or nil
  end
  if run == server.run then return nil end
  local was_replica = replid ~= '' and server.earlier_replid == replid
  -- Report a restart if the server started after the last check. Its start time is only accurate to
  -- a second. If the two times are that close, assume a failover if the server used to be a
  -- replica, and a restart if not.
  local margin_ms = was_replica and 1000 or -1000
  if server.started_ms > time_of_mark(last) + margin_ms then return 'restart' end
  if ARG.kind == 'cluster' and not was_replica then return 'move' end
  return 'failover'
end

-- Returns how the server has changed since the last recorded check, or nil. That is a result of
-- find_other_server, or "repair" if the embedded server started from a damaged file.
local function find_change(server, last)
  if last == 0 then return nil end
  local repaired_ms = tonumber(ARG.repaired_ms)
  if last < repaired_ms and repaired_ms <= now then return 'repair' end
  -- Do not report restarts of the embedded server, since they are routine.
  if not server or ARG.kind == 'embedded' then return nil end
  return find_other_server(server, last)
end

-- Returns whether calls wait for all replicas on this server, and whether they did on the previous
-- primary. If a primary gave up waiting for this server, the server has not heard of that. But it
-- then lacks the mark that each process remembers when it gives up.
local function find_protection(server)
  if is_strict or setting == 'off' then return is_strict, is_strict end
  if server and server.replid == protected_id then return protected == '1', was_protected == '1' end
  return false, protected == '1'
end

local function may_lose_writes(change, was_durable)
  if not change or change == 'move' then return false end
  return change == 'restart' or change == 'repair' or not was_durable
end

local function last_event_id()
  local entries = try('XREVRANGE', KEYS[1] .. 'events', '+', '-', 'COUNT', 1) or {}
  return entries[1] and entries[1][1] or '0'
end

-- Returns the LOSS kind for a restart. Redis does not report whether it shut down cleanly, so this
-- is inferred from the data.
local function judge_restart(server, last)
  local may_have_been_replica = string.find(server.earlier_replid, '[^0]')
  local has_dropped_aof = stored.aof == '1' and server.aof ~= '1'
  if may_have_been_replica or has_dropped_aof then return LOSS.POSSIBLE end
  local ends_with_stop = stored.watcher == '' and stored.last_event == last_event_id()
  if ends_with_stop then return LOSS.RESTART end
  if server.started_ms - time_of_mark(last) > QUICK_RESTART_MS then return LOSS.POSSIBLE end
  -- A worker or supervisor was running before the restart. It remembers the last timestamp that it
  -- stored, so its next call will show whether writes were lost.
  if (stored.watcher or '') ~= '' then
    local is_gone = stored.watcher ~= ARG.logger and now - server.started_ms > LOADING_MAX_MS
    return is_gone and LOSS.POSSIBLE or LOSS.UNCONFIRMED_RESTART
  end
  -- The restart was so quick that only the Redis process can have stopped, not the machine. In that
  -- case, no writes were lost if the append-only file was enabled.
  return stored.aof == '1' and LOSS.RESTART or LOSS.POSSIBLE
end

local function is_certain(report)
  return report.kind == LOSS.CERTAIN or report.kind == LOSS.EVICTED
end

local function is_eviction(report)
  return report.kind == LOSS.MAY_EVICT or report.kind == LOSS.EVICTED
end

local function is_quiet(report)
  return report.kind == LOSS.RESTART or report.kind == LOSS.UNCONFIRMED_RESTART
end

local function severity(report)
  if is_certain(report) then return 3 end
  if not is_quiet(report) then return 2 end
  return digit(report.kind == LOSS.UNCONFIRMED_RESTART)
end

-- Returns a loss report if Redis has lost the timestamp that the caller saw earlier (ARG.known).
-- Otherwise returns nil.
local function find_missing_mark(last)
  if ARG.known == '0' or tonumber(ARG.known) == last then return nil end
  if redis.call('ZSCORE', marks_key, ARG.known) then return nil end
  local before = redis.call('ZREVRANGEBYSCORE', marks_key, ARG.known, '-inf', 'LIMIT', 0, 1)[1]
  local after = redis.call('ZRANGEBYSCORE', marks_key, ARG.known, '+inf', 'LIMIT', 0, 1)[1]
  local was_trimmed = tonumber(before) == mark_at(0) and redis.call('ZCARD', marks_key) >= MARKS_MAX
  if was_trimmed then return nil end
  local until_ms = tonumber(after) or math.max(now, tonumber(ARG.known))
  return { since_ms = tonumber(before) or 0, until_ms = until_ms, kind = LOSS.CERTAIN }
end

local function read_reports()
  local reports = {}
  for _, text in ipairs(redis.call('LRANGE', reports_key, -REPORTS_MAX, -1)) do
    local since_ms, until_ms, kind, logger = string.match(text, '^(%d+) (%d+) ([01peru]) (.*)$')
    if since_ms and tonumber(until_ms) > now - REPORT_KEPT_MS then
      reports[#reports + 1] = {
        since_ms = tonumber(since_ms),
        until_ms = tonumber(until_ms),
        kind = kind,
        logger = logger,
      }
    end
  end
  return reports
end

local function write_reports(reports)
  redis.call('DEL', reports_key)
  for _, report in ipairs(reports) do
    local period = string.format('%d %d', report.since_ms, report.until_ms)
    redis.call('RPUSH', reports_key, period .. ' ' .. report.kind .. ' ' .. report.logger)
  end
  redis.call('PEXPIRE', reports_key, REPORT_KEPT_MS)
end

-- Adds a loss to the reports, or merges it into an overlapping report. Sets `is_news` on a report
-- that is new or has become more severe.
local function add_report(reports, loss)
  local pause_ms = is_eviction(loss) and EVICTION_PAUSE_MS or 0
  loss.logger = loss.logger or ''
  for _, report in ipairs(reports) do
    local overlaps = loss.since_ms < report.until_ms + pause_ms and report.since_ms < loss.until_ms
    local has_same_cause = loss.kind == report.kind
      or not (is_eviction(loss) or is_eviction(report))
    if overlaps and has_same_cause then
      report.since_ms = math.min(report.since_ms, loss.since_ms)
      report.until_ms = math.max(report.until_ms, loss.until_ms)
      if severity(loss) <= severity(report) then return end
      report.kind = loss.kind
      report.logger = loss.logger
      report.is_news = true
      return
    end
  end
  loss.is_news = true
  reports[#reports + 1] = loss
end

-- Resolves the report of an unconfirmed Redis restart, and returns whether the report changed. The
-- restart was clean if the last worker or supervisor to check before the restart now finds nothing
-- missing. If that process does not call within CONFIRM_MS, a possible loss is reported.
local function settle_restart(report)
  if report.kind ~= LOSS.UNCONFIRMED_RESTART then return false end
  -- If the caller saw a timestamp (ARG.known) before the restart, the restart was clean. There is
  -- no need to look the timestamp up again: had it been lost, find_missing_mark would already have
  -- turned this report into a certain loss.
  local knows_earlier_mark = ARG.known ~= '0' and tonumber(ARG.known) <= report.since_ms
  if report.logger == ARG.logger and knows_earlier_mark then
    report.kind = LOSS.RESTART
  elseif now - report.until_ms > CONFIRM_MS then
    report.kind = LOSS.POSSIBLE
    report.logger = ''
    report.is_news = true
  end
  return report.kind ~= LOSS.UNCONFIRMED_RESTART
end

local function announce(report)
  local kind = is_certain(report) and 'data-loss' or 'possible-data-loss'
  local period = string.format('{"since_ms":%d,"until_ms":%d}', report.since_ms, report.until_ms)
  add_event('redis', kind, { version = 1, fence = '0', queue = '-', name = '-' }, period)
  write_events()
end

-- Records that the fleet has stopped, unless a worker is still alive. This state is cleared when a
-- worker or supervisor next calls add_mark.
local function note_stop()
  if redis.call('ZCOUNT', KEYS[1] .. 'workers', now - CLOCK.GAP_MIN_MS, '+inf') > 0 then return end
  store({ watcher = '', last_event = last_event_id() })
end

-- Stores and returns a new mark: a timestamp whose later absence proves that writes were lost. Also
-- records the server's identity.
local function add_mark(server, last)
  local mark = string.format('%d', math.max(now, last + 1))
  redis.call('ZADD', marks_key, mark, mark)
  redis.call('ZREMRANGEBYRANK', marks_key, 1, -MARKS_MAX)
  if ARG.logger ~= '' then store({ seen = now, watcher = ARG.logger }) end
  if server then
    store({ run = server.run, replid = server.replid, interpreter = server.interpreter })
    store({ aof = server.aof, evicted = server.evicted })
  end
  if ARG.marking == 'last' then note_stop() end
  return tonumber(mark)
end

-- Returns the report of lost writes or of a restart that this call has found, or nil.
local function find_loss(server, change, last, was_durable)
  local loss = find_missing_mark(last)
  if not loss and may_lose_writes(change, was_durable) then
    local kind = change == 'restart' and judge_restart(server, last) or LOSS.POSSIBLE
    loss = { since_ms = last, until_ms = math.max(now, last + 1), kind = kind }
    if kind == LOSS.UNCONFIRMED_RESTART then loss.logger = stored.watcher end
  end
  if loss and change == 'failover' then loss.until_ms = loss.until_ms + OVERLAP_MS end
  return loss
end

-- Returns a report if Redis has evicted keys since the last check, or if its policy allows
-- eviction. Otherwise returns nil.
local function find_eviction(server, last)
  if not server then return nil end
  local evicted_before = stored.run == server.run and tonumber(stored.evicted)
  if evicted_before and server.evicted and server.evicted > evicted_before then
    local since_ms = last > 0 and math.min(last, now - 1) or now - 1
    return { since_ms = since_ms, until_ms = now, kind = LOSS.EVICTED }
  end
  return server.may_evict and { since_ms = now - 1, until_ms = now, kind = LOSS.MAY_EVICT } or nil
end

-- Adds the losses in `found` to the stored reports, and returns all reports for the reply. Each
-- report names the one process that must log it. A worker or supervisor that calls takes on the
-- reports that name no process yet.
local function update_reports(found, may_write)
  local reports = read_reports()
  for _, loss in ipairs(found) do
    add_report(reports, loss)
  end
  local have_changed = #found > 0
  local rows = {}
  for i, report in ipairs(reports) do
    if settle_restart(report) then have_changed = true end
    if report.logger == '' and ARG.logger ~= '' then
      report.logger = ARG.logger
      have_changed = true
    end
    local is_new = may_write and report.is_news and not is_quiet(report)
    if is_new then announce(report) end
    rows[i] = { report.since_ms, report.until_ms, report.kind, report.logger, digit(is_new) }
  end
  if may_write and have_changed then write_reports(reports) end
  return rows
end

local function is_mark_due(last)
  if ARG.marking == '0' then return false end
  if ARG.marking == 'last' or last == 0 then return true end
  if ARG.logger == '' then return math.abs(now - last) >= MARK_EVERY_MS end
  return stored.watcher == '' or math.abs(now - (tonumber(stored.seen) or 0)) >= MARK_EVERY_MS
end

-- Test whether the caller may write. PERSIST needs no memory, so it works even at maxmemory, and
-- Redis then allows the script's later writes too.
local may_write = try('PERSIST', marks_key) ~= nil
local last = mark_at(-1)
local server = read_server()
local change = find_change(server, last)
local is_durable, was_durable = find_protection(server)
local loss = find_loss(server, change, last, was_durable)
local missing = digit(loss and loss.kind == LOSS.CERTAIN)
local found = { loss }
found[#found + 1] = find_eviction(server, last)
local reports = update_reports(found, may_write)
local watches_clock = may_write and ARG.logger ~= ''
local step = watches_clock and find_clock_step(stored, store, tonumber(ARG.ahead_ms))
local has_news = #found > 0 or change or #changed_fields > 0
local adds_mark = may_write and (has_news or is_mark_due(last))
if adds_mark then last = add_mark(server, last) end
if #changed_fields > 0 then redis.call('HSET', server_key, unpack(changed_fields)) end
local first = is_durable and mark_at(0) or 0
return { first, last, digit(adds_mark), missing, digit(is_durable), now, step, reports }
