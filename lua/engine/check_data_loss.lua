--[[
engine/check_data_loss: finds out whether the shard has lost writes, and reports each loss once.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  known     a mark that an earlier call has returned; 0 for none
ARGV[2]  marking   1: adds a mark, unless there is a recent one | 0: writes only to report a loss
ARGV[3]  kind      of the server, as in its URL: "plain", "cluster", "embedded", ...
ARGV[4]  durable   1 if calls wait for the replicas, else 0
ARGV[5]  logger    "" or the name of a worker or supervisor, which offers to log the reports
ARGV[6]  repaired_ms  when an embedded server last started from a damaged file; 0 for never

Returns  {first, last, added, missing, durable, {report, ...}}
         first     the oldest mark; 0 if there is none
         last      the newest mark; 0 if there is none
         added     1 if this call has added it
         missing   1 if the mark `known` was lost
         durable   1 if the namespace has durability=replicas
         report    {since_ms, until_ms, certain, logger, new}, oldest first. since_ms is 0 if all
                   data was lost. new is 1 if this call has stored it

A mark is the time of a call. Redis loses writes only from the end, so a mark that is missing proves
a loss, and the marks beside it enclose the period. A counter would not do: a process that is new
could raise it again before one that remembers it comes back.

No mark shows the loss of what was written after the last one. So a change of the server is reported
too, as a possible loss.

  ZSET marks        the first mark and the newest ones, each with itself as its score
  HASH marks:server the server that has written the last mark, see read_server
  LIST data-losses  "<since_ms> <until_ms> <certain> <logger>", oldest first

A user who only reads gets the same reports, but they are not stored.
]]
--- @include lib/clock
local MARK_EVERY_MS = 950 -- calls that are sent once a second do not arrive exactly so
local MARKS_MAX = 600
local REPORTS_MAX = 50
local REPORT_KEPT_MS = 7 * 86400000
-- Clients go on writing to a replaced primary until they have asked the Sentinels again.
local OVERLAP_MS = 1500
local marks_key = KEYS[1] .. 'marks'
local server_key = KEYS[1] .. 'marks:server'
local reports_key = KEYS[1] .. 'data-losses'
-- The stored setting comes first, since an idle client may have missed its change.
local setting = redis.call('HGET', KEYS[1] .. 'meta', 'durability')
local is_durable = setting == 'replicas' or (not setting and ARG.durable == '1')

local function is_allowed(...)
  if not redis.acl_check_cmd then return true end
  local is_known, has_right = pcall(redis.acl_check_cmd, ...)
  return is_known and has_right
end

-- Returns the reply to a command, or nil if it fails or is denied. Leaves nothing in the ACL LOG.
local function try(...)
  if not is_allowed(...) then return nil end
  local reply = redis.pcall(...)
  if type(reply) == 'table' and reply.err then return nil end
  return reply
end

local function digit(is_true)
  return is_true and 1 or 0
end

local function mark_at(rank)
  return tonumber(redis.call('ZRANGE', marks_key, rank, rank)[1]) or 0
end

-- Returns what tells this server from others, or nil if its restarts are routine.
local function read_server()
  if ARG.kind == 'embedded' or ARG.kind == 'fake' then return nil end
  local info = (try('INFO', 'server') or '') .. (try('INFO', 'replication') or '')
  local uptime_s = tonumber(string.match(info, 'uptime_in_seconds:(%d+)'))
  return {
    run = string.match(info, 'run_id:(%x+)') or '',
    history = string.match(info, 'master_replid:(%x+)') or '',
    earlier_history = string.match(info, 'master_replid2:(%x+)'),
    started_ms = uptime_s and now - uptime_s * 1000,
    -- For servers that deny INFO: the address of a table differs from one process to the next.
    interpreter = string.sub(tostring(redis), -9),
  }
end

-- Returns "restart", "failover", "move" or "unknown" if another server has written the last mark.
local function find_change(server, last)
  if not server or last == 0 then return nil end
  local run, history, interpreter =
    unpack(redis.call('HMGET', server_key, 'run', 'history', 'interpreter'))
  if not run then return nil end
  if run == '' or server.run == '' or not server.started_ms then
    return interpreter ~= server.interpreter and 'unknown' or nil
  end
  if run == server.run then return nil end
  local continues_history = server.earlier_history == history
  -- The uptime has whole seconds only, so the history decides a close case.
  local margin_ms = continues_history and 1000 or -1000
  if server.started_ms > last + margin_ms then return 'restart' end
  if ARG.kind == 'cluster' and not continues_history then return 'move' end
  return 'failover'
end

local function may_lose_writes(change)
  if not change or change == 'move' then return false end
  return change == 'restart' or not is_durable
end

-- Returns the loss that the caller's mark proves, or nil.
local function find_missing_mark()
  if ARG.known == '0' or redis.call('ZSCORE', marks_key, ARG.known) then return nil end
  local before = redis.call('ZREVRANGEBYSCORE', marks_key, ARG.known, '-inf', 'LIMIT', 0, 1)[1]
  local after = redis.call('ZRANGEBYSCORE', marks_key, ARG.known, '+inf', 'LIMIT', 0, 1)[1]
  local was_trimmed = tonumber(before) == mark_at(0) and redis.call('ZCARD', marks_key) >= MARKS_MAX
  if was_trimmed then return nil end
  local until_ms = tonumber(after) or math.max(now, tonumber(ARG.known))
  return { since_ms = tonumber(before) or 0, until_ms = until_ms, certain = 1 }
end

local function read_reports()
  local reports = {}
  for _, text in ipairs(redis.call('LRANGE', reports_key, -REPORTS_MAX, -1)) do
    local since_ms, until_ms, certain, logger = string.match(text, '^(%d+) (%d+) ([01]) (.*)$')
    if since_ms and tonumber(until_ms) > now - REPORT_KEPT_MS then
      reports[#reports + 1] = {
        since_ms = tonumber(since_ms),
        until_ms = tonumber(until_ms),
        certain = tonumber(certain),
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
    redis.call('RPUSH', reports_key, period .. ' ' .. report.certain .. ' ' .. report.logger)
  end
  redis.call('PEXPIRE', reports_key, REPORT_KEPT_MS)
end

-- Adds a loss, or joins it with the report of the same period. Returns the report if it is news.
local function add_report(reports, loss)
  for _, report in ipairs(reports) do
    if loss.since_ms < report.until_ms and report.since_ms < loss.until_ms then
      report.since_ms = math.min(report.since_ms, loss.since_ms)
      report.until_ms = math.max(report.until_ms, loss.until_ms)
      if loss.certain <= report.certain then return nil end
      report.certain = 1
      report.logger = ''
      return report
    end
  end
  loss.logger = ''
  reports[#reports + 1] = loss
  return loss
end

local function announce(report)
  --- @include lib/event
  local kind = report.certain == 1 and 'data-loss' or 'possible-data-loss'
  local period = string.format('{"since_ms":%d,"until_ms":%d}', report.since_ms, report.until_ms)
  add_event('redis', kind, { version = 1, fence = '0', queue = '-', name = '-' }, period)
  write_events()
end

local function add_mark(server, last)
  local mark = string.format('%d', math.max(now, last + 1))
  redis.call('ZADD', marks_key, mark, mark)
  if redis.call('ZCARD', marks_key) > MARKS_MAX then
    redis.call('ZREMRANGEBYRANK', marks_key, 1, 1)
  end
  if not server then return end
  -- stylua: ignore
  redis.call(
    'HSET', server_key,
    'run', server.run,
    'history', server.history,
    'interpreter', server.interpreter
  )
end

-- Returns the certain or possible loss that this call has found, or nil.
local function find_loss(change, last)
  local loss = find_missing_mark()
  if not loss and may_lose_writes(change) then
    loss = { since_ms = last, until_ms = math.max(now, last + 1), certain = 0 }
  end
  if loss and change == 'failover' then loss.until_ms = loss.until_ms + OVERLAP_MS end
  return loss
end

-- Adds the loss, if any, and lets the caller log what nobody has. Returns the reports of the reply.
local function update_reports(loss, may_write)
  local reports = read_reports()
  local news = loss and add_report(reports, loss)
  local have_changed = loss ~= nil
  local rows = {}
  for i, report in ipairs(reports) do
    if report.logger == '' and ARG.logger ~= '' then
      report.logger = ARG.logger
      have_changed = true
    end
    local is_new = may_write and report == news
    if is_new then announce(report) end
    rows[i] = { report.since_ms, report.until_ms, report.certain, report.logger, digit(is_new) }
  end
  if may_write and have_changed then write_reports(reports) end
  return rows
end

-- A full Redis allows this first write, and then all others.
local may_write = try('PERSIST', marks_key) ~= nil
local last = mark_at(-1)
local server = read_server()
local repaired_ms = tonumber(ARG.repaired_ms)
local was_repaired = last > 0 and last < repaired_ms and repaired_ms <= now
local change = was_repaired and 'restart' or find_change(server, last)
local loss = find_loss(change, last)
local reports = update_reports(loss, may_write)
local is_mark_due = ARG.marking == '1' and math.abs(now - last) >= MARK_EVERY_MS
local adds_mark = may_write and (is_mark_due or loss or change)
if adds_mark then add_mark(server, last) end
local missing = loss and loss.certain or 0
return { mark_at(0), mark_at(-1), digit(adds_mark), missing, digit(is_durable), reports }
