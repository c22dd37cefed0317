--[[
shards/apply_outbox: carries out the changes that another shard has requested through its outbox.

A script cannot write to other shards, so it queues such changes in an outbox. The caller reads them
with shards/read_outbox and passes them here. Entries that were already applied are skipped.

KEYS[1]  root       prefix of every key of the shard

ARGV[1]  source     the number of the shard that sent the entries
ARGV[2...] entries  the entries, exactly as shards/read_outbox returned them

Returns  {applied, {problem, ...}}
         applied   the last entry's sequence number, to pass to shards/read_outbox
         problem   a description of an entry that failed and was skipped

Each entry names a Lua function and its arguments; see shards/lib/outbox. These functions are
defined below, in limits/lib/shared_limits and in limits/lib/step_limits.
]]
--- @import now_us from lib/clock
--- @import outbox_handler from lib/features
--- @import ending_of from flows/lib/edge_rules
--- @import flows/lib/propagate_completion as flows
--- @import cancel_job from jobs/lib/cancel_job
--- @import lift_cancel from jobs/lib/members
--- @import is_job_stored, review_log from jobs/lib/review_logs
--- @import limits/lib/shared_limits as shared
--- @import limits/lib/step_limits as steps
--- @import send_to_shard from shards/lib/outbox
--- @import probe_sender, take_remote from shards/lib/remote_waits
--- @import cancel_task from tasks/lib/cancel
--- @import find_path from tasks/lib/cycle
--- @import drop_task, end_task, flush_changes, propagate_completions from tasks/lib/finalize_task
--- @import remove_from_backlog from tasks/lib/finalize_task
--- @import add_need, write_flag from tasks/lib/needs
--- @import send_own_signal from tasks/lib/own_signal
--- @import has_ended, has_flag, load_record, option from tasks/lib/record
--- @import remove_edge from tasks/lib/remove_edge
--- @import tasks/lib/retention as retention
--- @import tasks/lib/suspend as waits
--- @import wake_snoozed from tasks/lib/wake_snoozed

local PROBED_MS = 60000
local handlers = {}

local function is_waiting(task)
  return task and (task.state == STATE.WAITING or task.state == STATE.SUSPENDED)
end

-- Outbox entries about waits across shards (see shards/lib/remote_waits) --------------------------

-- Loads a task. If it has failed and a fallback task has taken its place, loads the fallback
-- instead, following a chain of fallbacks to its end.
local function load_current(id)
  local task = load_record(id)
  for _ = 1, 100 do
    local other = task and task.state == STATE.FAILED and option(task, OPTION.FALLBACK)
    other = other and load_record(other)
    if not other or not has_flag(other, FLAG.RUNS_AS_FALLBACK) then break end
    task = other
  end
  return task
end

-- The task `child` on another shard waits for `parent`. Notifies that shard now if `parent` has
-- ended, and otherwise registers the wait. `again` is "1" for a repeated request, whose wait may
-- already be registered.
function handlers.watch(parent, child, policy, again)
  local task = load_current(parent)
  local edge = child .. EDGE_ON.ALWAYS .. policy .. EDGE_MARK.REMOTE .. parent
  if not task or has_ended(task) then
    local ending = task and ending_of(task) or ENDING.CANCELLED
    return send_to_shard(child, 'ended', parent, child, ending)
  end
  if again == '1' and redis.call('LPOS', KEYS[1] .. 'children:' .. task.id, edge) then return end
  waits.add_child(task, edge)
  if is_waiting(task) then probe_sender('')(child, { task.id }) end
end

function handlers.unwatch(parent, child)
  local edge = child .. EDGE_ON.ALWAYS .. EDGE_POLICY.RESUME .. EDGE_MARK.REMOTE .. parent
  remove_edge(parent, edge)
end

function handlers.ended(parent, child, ended)
  local edge = take_remote(parent, child)
  if edge then flows.fire_remote(parent, ended, edge) end
end

-- Continues a search for a dependency cycle that another shard has passed on. If there is a cycle,
-- the task that started the search fails.
--
-- `behind` is the chain of task IDs visited so far. `child` waits for the first of them, and each
-- waits for the next. The last ID is the task that started the search.
function handlers.probe(child, behind, search)
  local origin = string.sub(behind, -LENGTH.ID)
  local parent = string.sub(behind, 1, LENGTH.ID)
  if redis.call('HEXISTS', KEYS[1] .. 'remote-waits:' .. child, parent) == 0 then return end
  if not is_waiting(load_record(child)) then return end
  local probed_key = KEYS[1] .. 'probed:' .. search .. origin .. child
  local is_first_visit = redis.call('SET', probed_key, 1, 'NX', 'PX', PROBED_MS)
  if not is_first_visit then return end
  local on_remote = probe_sender(' ' .. behind, search)
  local path = child == origin and { child } or find_path(child, { [origin] = true }, on_remote)
  local task = path and load_record(origin)
  if not is_waiting(task) then return end
  table.remove(path, 1)
  for id in string.gmatch(behind, '%w+') do
    path[#path + 1] = id
  end
  remove_from_backlog(task)
  end_task(task, STATE.FAILED, cjson.encode(waits.cycle_error(path)), 'dependency-cycle')
end

-- The next handlers keep or release this shard's task records on behalf of tasks on other shards.
-- See tasks/lib/retention and journal/lib/spawn.

function handlers.keep(id, holder, score)
  local is_record_only = tonumber(score) == NEEDED_AS.RECORD_ONLY
  local needed_as = is_record_only and NEEDED_AS.RECORD_ONLY or NEEDED_AS.OTHER
  add_need({ id = holder, flags = FLAG.NEEDS_OTHERS }, id, needed_as)
end

function handlers.used(id, except_parent)
  retention.note_use(id, except_parent)
end

handlers['release-needs'] = function(holder)
  retention.review(holder)
end

function handlers.forget(holder)
  redis.call('UNLINK', KEYS[1] .. 'spawned:' .. holder)
  retention.review(holder)
end

-- Records that a task has published a message on another shard. That shard keeps a deduplication
-- key for the message; see bus/lib/publish_deduplication. When the task no longer needs the key,
-- tasks/lib/retention tells that shard to delete it. The task may have ended already, so this
-- handler also asks for a retention check right away.
function handlers.published(id, message_id)
  local task = load_record(id)
  if task then write_flag(task, FLAG.HAS_REMOTE_KEYS) end
  add_need(task or { id = id, flags = FLAG.NEEDS_OTHERS }, message_id, NEEDED_AS.OTHER)
  retention.review(id)
end

-- The next three handlers clean up after a task that has restarted with new arguments
-- (continue-as-new). See journal/lib/continue.
function handlers.continued(holder)
  redis.call('UNLINK', KEYS[1] .. 'spawned:' .. holder)
end

handlers['release-if-ended'] = function(id, holder)
  local task = load_record(id)
  if task and not has_ended(task) then return end
  redis.call('ZREM', KEYS[1] .. 'needed-by:' .. id, holder)
  redis.call('LREM', KEYS[1] .. 'needs:' .. holder, 1, id)
  retention.review(id)
  send_to_shard(holder, 'released', id, holder)
end

function handlers.released(id, holder)
  redis.call('ZREM', KEYS[1] .. 'needed-by:' .. id, holder)
end

function handlers.spawning(parent)
  redis.call('HSET', KEYS[1] .. 'spawned:' .. parent, 'parent', 'running')
end

handlers['cancel-child'] = function(id, parent)
  redis.call('HSET', KEYS[1] .. 'spawned:' .. parent, 'parent', 'cancelled')
  retention.cancel_child({ id = parent }, id, cancel_task)
end

handlers['cancel-adopted'] = function(id)
  retention.cancel_adopted(id, cancel_task)
end

handlers['own-signal'] = function(id, name, value)
  send_own_signal(id, name, value)
end

handlers['cancel-job'] = function(job, reason)
  cancel_job(job, reason)
end

handlers['lift-job-cancel'] = function(job)
  lift_cancel(job)
end

handlers['ask-if-job-is-stored'] = function(job, shard)
  send_to_shard(tonumber(shard), 'review-job-log', job, is_job_stored(job) and '1' or '0')
end

handlers['review-job-log'] = function(job, is_stored)
  review_log(job, is_stored == '1')
end

handlers['wake-driver'] = function(id)
  wake_snoozed(id)
end

-- Cancels a task that has lost its permit to another task, under a limit's cancel-oldest or
-- cancel-newest policy. The handlers for other outbox entries about limits are in
-- limits/lib/shared_limits and limits/lib/step_limits.
handlers['give-way'] = function(id, limiter)
  local task = load_record(id)
  if not task or has_ended(task) then return end
  -- A task with a journal may have clean-up steps, which cancel_task takes care of.
  if task.state ~= STATE.READY or has_flag(task, FLAG.HAS_JOURNAL) then
    return cancel_task(task, 'limit ' .. limiter .. ' gave its permit to another task')
  end
  remove_from_backlog(task)
  drop_task(task, STATE.CANCELLED, 'gave-way', 'limit ' .. limiter .. ' had no permit for it')
end

local function apply(text)
  local entry = cjson.decode(text)
  local kind = entry[2]
  local handler = handlers[kind]
    or shared.handlers[kind]
    or steps.handlers[kind]
    or outbox_handler(kind)
  handler(unpack(entry, 3))
  propagate_completions()
end

local numbers = KEYS[1] .. 'outbox-numbers'
local problems = {}
local number = '0'
-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', numbers)
local last = tonumber(redis.call('HGET', numbers, ARG.source) or 0) or 0
-- Treat the last applied sequence number as 0 if it is impossibly high, and therefore corrupt. With
-- such a number, every new entry would be skipped as already applied.
last = last < 2 * now_us and last or 0
for at = ARG_INDEX.entries, #ARGV do
  number = string.match(ARGV[at], '%d+')
  if tonumber(number) > last then
    local success, problem = pcall(apply, ARGV[at])
    if not success then
      problem = type(problem) == 'table' and problem.err or tostring(problem)
      problems[#problems + 1] = string.sub(ARGV[at], 1, 200) .. ': ' .. problem
    end
  end
end
if tonumber(number) > last then redis.call('HSET', numbers, ARG.source, number) end
flush_changes()
return { number, problems }
