--[[
tasks/append_output: stores a running task's progress and log lines.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  member    the run's claim, as "<task ID>|<fencing token>"
ARGV[2]  progress  the progress report as JSON, or "" to leave it unchanged
ARGV[3]  nonce     a unique ID for this call, which must stay the same in a retry
ARGV[4...] lines   log lines, oldest first, at most 200

Returns  1 if stored, or 0 if the claim is no longer held and nothing was changed

The log keeps the last TASKS.LOG_LINES_MAX lines; log and progress expire a day after the last
output. While a consumer group subscribes to the topic task.progress, each change of progress is
also written as an event.
]]
--- @import add_event, write_events from lib/event
--- @import notify_owner from lib/features
--- @import bytes_above from lib/memory_use
--- @import load_record from tasks/lib/record

local KEPT_MS = 86400000
if not redis.call('ZSCORE', KEYS[1] .. 'lease', ARG.member) then return 0 end
-- This no-op write lets the script keep writing at maxmemory. Other scripts use lib/reserve for
-- that, but lib/reserve works only while a handler is running, and the worker may send output after
-- the handler has returned.
if bytes_above(FILL_LEVEL.RESERVE) == 0 then redis.call('PERSIST', KEYS[1] .. 'lease') end
local task_id = string.sub(ARG.member, 1, LENGTH.ID)

-- Returns the blockers in a progress report as a JSON list, or nil.
local function blockers_of(progress)
  if not string.find(progress, '"blockers"', 1, true) then return nil end
  local is_valid, report = pcall(cjson.decode, progress)
  return is_valid and type(report.blockers) == 'table' and cjson.encode(report.blockers) or nil
end

local function store_progress()
  local key = KEYS[1] .. 'progress:' .. task_id
  local is_wanted = redis.call('EXISTS', KEYS[1] .. 'bus:progress-groups') == 1
  local blockers = blockers_of(ARG.progress)
  local before = (is_wanted or blockers) and redis.call('MGET', key)[1] or ''
  local is_new = is_wanted and before ~= ARG.progress
  redis.call('SET', key, ARG.progress, 'PX', KEPT_MS)
  if is_new or blockers then
    local task = load_record(task_id)
    if task and is_new then add_event(task_id, 'progress', task, ARG.progress) end
    write_events()
    if task and blockers then
      local are_new = blockers ~= blockers_of(before)
      notify_owner('on_blockers', task, ARG.member, blockers, are_new, KEPT_MS)
    end
  end
end

if ARG.progress ~= '' then store_progress() end

-- Returns whether this call is a retry. Comparing with the last nonce is enough, because a run
-- sends its output one call at a time. lib/receipt would store a key per call, which is too costly
-- here.
local function is_repeat()
  local key = KEYS[1] .. 'log-nonce:' .. task_id
  return redis.call('SET', key, ARG.nonce, 'GET', 'PX', REPEAT.WINDOW_MS) == ARG.nonce
end

if #ARGV >= ARG_INDEX.lines and not is_repeat() then
  local key = KEYS[1] .. 'log:' .. task_id
  redis.call('RPUSH', key, unpack(ARGV, ARG_INDEX.lines))
  redis.call('LTRIM', key, -TASKS.LOG_LINES_MAX, -1)
  redis.call('PEXPIRE', key, KEPT_MS)
end
return 1
