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

local function blockers_of(progress)
  return string.match(progress, '"blockers": ?(%[.-"%])')
end

if ARG.progress ~= '' then
  local key = KEYS[1] .. 'progress:' .. task_id
  local is_wanted = redis.call('EXISTS', KEYS[1] .. 'bus:progress-groups') == 1
  local blockers = blockers_of(ARG.progress)
  local before = (is_wanted or blockers) and redis.call('MGET', key)[1] or ''
  local is_new = is_wanted and before ~= ARG.progress
  local has_new_blockers = blockers and blockers ~= blockers_of(before)
  redis.call('SET', key, ARG.progress, 'PX', KEPT_MS)
  if is_new or has_new_blockers then
    --- @include tasks/lib/record
    --- @include lib/event
    --- @include plan_tasks/lib/item_events
    local task = load_record(task_id)
    if task and is_new then add_event(task_id, 'progress', task, ARG.progress) end
    local plan = task and has_new_blockers and option(task, OPTION.PLAN)
    if plan then item_events.add_for_task(plan, task_id, 'blocked', task.worker) end
    write_events()
  end
end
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
