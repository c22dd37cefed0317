--[[
schedules/fire: enqueues the task for one due occurrence of a schedule, or skips it.

An occurrence is one of the times at which a schedule should run. A user can also trigger a manual
run, which belongs to no occurrence.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's epoch, or "" if the caller is not the leader
ARGV[2]  name      the schedule
ARGV[3]  version   the schedule's version, as the caller read it
ARGV[4]  due_ms    the occurrence that is due, as the caller read it; "" for a manual run
ARGV[5]  occurrence_ms  the occurrence to run, or 0 for a manual run. It equals `due_ms` unless
                        missed occurrences are being skipped
ARGV[6]  next_ms   the following occurrence, "inf" if there is none, or "" for a manual run
ARGV[7]  words     the occurrence as a formatted time, for events
ARGV[8]  missed    how many missed occurrences are skipped
ARGV[9]  overlap   what to do if an earlier run has not ended: "skip", "queue" or "cancel-oldest"
ARGV[10] policy    how many missed occurrences to catch up on: "skip" (none), "one" or "all"
ARGV[11] on_full   what to do if the queue is full: "wait" leaves the occurrence due, "reject" skips
                   it, and "force" enqueues anyway. For "reject-now", see tasks/lib/admission
ARGV[12...] groups the task in the format of tasks/enqueue. Omit it to only skip missed occurrences

Returns  {"fired", id}       this call or an earlier call enqueued the task `id`
         {"skipped", why}    nothing was enqueued, and the schedule continues with the next
                             occurrence
         {"waiting", id}     the occurrence stays due, because the earlier task `id` has not ended.
                             This happens only if `policy` is "all"
         {"full", queue, depth, high, bytes, max_bytes}  the queue is full, so nothing was changed
         {"changed"}         the version or the due occurrence no longer matches, and nothing was
                             changed. This keeps an occurrence from running twice, even with two
                             leaders

         With these errors, nothing was changed:
         DEPOSED <epoch>        there is a newer leader
         STOPPED <who and why>  the fleet is read-only, see lib/read_only
         CANNOTORDER <why>      only for a manual run, see limits/lib/ordered_keys

An occurrence whose task can never fit into its queue is skipped, even if `on_full` is "wait".
A manual run ignores pauses and earlier runs.

coordq/work/schedules/calls.py parses a schedule's stored runs by position.
]]
--- @once
--- @import now from lib/clock
--- @import stale_epoch_error from lib/epoch
--- @import add_leader_event from lib/leader_event
--- @import read_only_error from lib/read_only
--- @import queue_full_reply from tasks/lib/admission
--- @import cancel_task from tasks/lib/cancel
--- @import create_tasks, read_groups from tasks/lib/create_tasks
--- @import flush_changes from tasks/lib/finalize_task
--- @import get_queue_settings from tasks/lib/queue
--- @import has_ended, load_record from tasks/lib/record

local RUNS_MAX = 20
-- If a due schedule goes unchecked for longer than this, scheduling is assumed to have been down.
-- Normally a scheduler checks it every second.
local UNCHECKED_MAX_MS = 2000
local epoch = ARG.epoch
local name = ARG.name
local words = ARG.words
local missed = tonumber(ARG.missed)
local manual = ARG.due_ms == ''
local group = read_groups(ARGV, ARG_INDEX.groups)[1]
local id = group and group.values[group.first]
local key = KEYS[1] .. 'schedule:' .. name

local function report(what, detail)
  add_leader_event(epoch == '' and '0' or epoch, what, name, detail)
end

local function live_runs(runs)
  local live = {}
  for run in string.gmatch(runs, '%d+ (%w+) [^\n]*') do
    local task = load_record(run)
    if task and not has_ended(task) then live[#live + 1] = task end
  end
  return live
end

-- Records why an occurrence was skipped. `blocked_by` is the ID of the overlapping run, if any.
local function report_skipped(why, blocked_by)
  local note = words .. ': ' .. why
  redis.call('HSET', key, 'note', now .. ' ' .. note, 'blocked_by', blocked_by or '')
  report('schedule-skipped', note)
end

-- Continues with the next occurrence.
local function advance()
  if manual then return end
  redis.call('ZADD', KEYS[1] .. 'schedules', ARG.next_ms, name)
  if missed == 0 then return end
  redis.call('HINCRBY', key, 'missed', missed)
  report_skipped(
    missed .. (id and ' before it' or ' with it') .. ' missed, because nothing could fire in time'
  )
end

local function skip(why, blocked_by)
  redis.call('HINCRBY', key, 'skipped', 1)
  advance()
  report_skipped(why, blocked_by)
  return { 'skipped', why }
end

local function record_run(runs)
  local lines = ARG.occurrence_ms .. ' ' .. id .. ' - ' .. now
  local amount = 1
  for line in string.gmatch(runs, '[^\n]+') do
    if amount < RUNS_MAX then
      lines = lines .. '\n' .. line
      amount = amount + 1
    end
  end
  redis.call('HSET', key, 'runs', lines, 'last', manual and now or ARG.occurrence_ms)
  redis.call('HINCRBY', key, 'fired', 1)
end

local function cancel_all(tasks)
  for _, task in ipairs(tasks) do
    cancel_task(task, 'the next run of schedule ' .. name .. ' is due')
  end
  flush_changes()
end

-- Records that the schedule was checked now. Returns the time at which scheduling last resumed
-- after downtime, or 0 if it was never down. Occurrences up to that time count as missed.
local function update_missed_until(occurrence)
  local facts = redis.call('HMGET', key, 'checked', 'missed_until')
  local was_absent = now - math.max(occurrence, tonumber(facts[1] or 0) or 0) > UNCHECKED_MAX_MS
  local missed_until = was_absent and now or tonumber(facts[2] or 0) or 0
  redis.call('HSET', key, 'checked', now, 'missed_until', missed_until)
  return missed_until
end

-- Returns whether an occurrence must wait for the schedule's unfinished `run`, under the policy
-- that catches up on all missed occurrences. It waits in two cases:
-- - It was missed during downtime, and would otherwise be skipped as overlapping.
-- - `run` was enqueued late, and has not yet had the full interval between the two occurrences.
local function must_wait(runs, run)
  local occurrence = tonumber(ARG.occurrence_ms)
  local was_missed = occurrence <= update_missed_until(occurrence)
  if not run then return false end
  if was_missed and ARG.overlap == 'skip' then return true end
  local run_occurrence, enqueued = string.match(runs, '(%d+) ' .. run.id .. ' %S+ (%d+)')
  return run_occurrence
    and run_occurrence ~= '0'
    and now - tonumber(enqueued) < occurrence - tonumber(run_occurrence)
end

-- Returns whether the task is too large to fit even into an empty queue. Such an occurrence must be
-- skipped, because it would wait for room forever.
local function can_never_fit()
  local args = group.values[group.first + 1]
  local max_bytes = get_queue_settings(group.queue).max_bytes
  return max_bytes > 0 and #group.spec + 1 + #args > max_bytes
end

local function refuse_for_room()
  if manual or not can_never_fit() then return queue_full_reply(group.queue) end
  return skip('the task is larger than max_bytes of queue ' .. group.queue)
end

local function refuse_order(why)
  if manual then return redis.error_reply('CANNOTORDER ' .. why) end
  return skip(why)
end

local function fire(runs)
  local live = (manual or ARG.overlap == 'queue') and {} or live_runs(runs)
  if ARG.policy == 'all' and not manual and must_wait(runs, live[1]) then
    return { 'waiting', live[1].id }
  end
  if #live > 0 and ARG.overlap == 'skip' then
    return skip('run ' .. live[1].id .. ' had not ended', live[1].id)
  end
  local enqueued = create_tasks(ARG.on_full, { group })
  if group.refusal then return refuse_order(string.sub(group.refusal, 2)) end
  if enqueued[2] == ENQUEUED.NO_ROOM then return refuse_for_room() end
  if enqueued[1] == 'full' then
    if manual then return enqueued end
    return skip('queue ' .. group.queue .. ' is full')
  end
  record_run(runs)
  advance()
  report('schedule-fired', words .. ' as ' .. id)
  cancel_all(live)
  return { 'fired', id }
end

local refused = stale_epoch_error(epoch)
if refused then return refused end
local stored = redis.call('HMGET', key, 'version', 'runs')
local runs = stored[2] or ''
if id and string.find(runs, ' ' .. id .. ' ', 1, true) then return { 'fired', id } end
if stored[1] ~= ARG.version then return { 'changed' } end
if not manual and redis.call('ZSCORE', KEYS[1] .. 'schedules', name) ~= ARG.due_ms then
  return { 'changed' }
end
local blocked = read_only_error()
if blocked then return blocked end
if id then return fire(runs) end
advance()
return { 'skipped', 'missed' }
