--[[
tasks/append_output: stores a running task's progress and log lines.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  member    the run's claim, as "<task ID>|<fencing token>"
ARGV[2]  progress  the progress report as JSON, or "" to leave it unchanged
ARGV[3]  nonce     a unique ID for this call, which must stay the same in a retry
ARGV[4...] lines   log lines, oldest first, at most 200

Returns  1 if stored, or 0 if the claim is no longer held and nothing was changed

The log keeps the last LINES_MAX lines; log and progress expire a day after the last output.
While a consumer group subscribes to the topic task.progress, each change of progress is also
written as an event.
]]
--- @include lib/memory_use
-- Must match KEPT_MAX in coordq/work/worker/child/reporting/progress_reporter.py.
local LINES_MAX = 1000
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

-- Tells the lead of a plan about blockers, unless this claim has just reported the same ones.
local function announce_blockers(task, blockers, earlier_blockers)
  --- @include plan_tasks/lib/item_events
  local key = KEYS[1] .. 'blocked-claim:' .. task_id
  local is_other_claim = redis.call('SET', key, ARG.member, 'GET', 'PX', KEPT_MS) ~= ARG.member
  if is_other_claim or blockers ~= earlier_blockers then
    item_events.add_for_task(task, 'blocked', task.worker, blockers)
  end
end

local function store_progress()
  local key = KEYS[1] .. 'progress:' .. task_id
  local is_wanted = redis.call('EXISTS', KEYS[1] .. 'bus:progress-groups') == 1
  local blockers = blockers_of(ARG.progress)
  local before = (is_wanted or blockers) and redis.call('MGET', key)[1] or ''
  local is_new = is_wanted and before ~= ARG.progress
  redis.call('SET', key, ARG.progress, 'PX', KEPT_MS)
  if is_new or blockers then
    --- @include tasks/lib/record
    --- @include lib/event
    local task = load_record(task_id)
    if task and is_new then add_event(task_id, 'progress', task, ARG.progress) end
    write_events()
    local is_blocked_item = task and blockers and option(task, OPTION.PLAN)
    if is_blocked_item then announce_blockers(task, blockers, blockers_of(before)) end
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
  redis.call('LTRIM', key, -LINES_MAX, -1)
  redis.call('PEXPIRE', key, KEPT_MS)
end
return 1
