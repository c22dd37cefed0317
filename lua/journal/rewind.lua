--[[
journal/rewind: requeues an ended or held task, so that it runs again from one of its steps.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  id        the task ID
ARGV[2]  versions  a JSON object that maps task IDs to their expected versions. It covers this task,
                   and up to 250 tasks that could use its outcome.
ARGV[3]  from      the position in the journal of the first step to run again
ARGV[4]  entry     the "rewind" entry to append to the journal, which tells later runs what to
                   ignore
ARGV[5]  dropped   the space-separated IDs of up to 250 child tasks that the rewind discards. Their
                   flow will ignore their failure.
ARGV[6]  needed    the space-separated IDs of tasks whose records must be kept for this task again.
                   The task stopped retaining those records when it succeeded.
ARGV[7]  changes   the task options to change, see tasks/lib/requeue_task
ARGV[8]  on_full   what to do if the queue is full, as in tasks/requeue_tasks

Returns  one of:
         "ok"         the task was rewound, now or by an earlier call
         "ok <flow>"  the task was rewound, but its flow does not resume immediately; see
                      tasks/requeue_tasks
         "changed"    a task has changed or the outcome has been used, so nothing was done
         "missing"    the task, or data that it needs, is gone
         If the queue rejects the task, returns an ENQUEUED status as tasks/requeue_tasks does.

The caller has checked that nothing has used the outcome, and has cancelled the dropped children.
The script cancels the task's open waits, and deletes any answers that were stored for them.
]]
--- @once
--- @import flows/lib/propagate_completion as flows
--- @import append_entries from journal/lib/entries
--- @import begin_admission, write_admissions from tasks/lib/admission
--- @import save_checkpoint from tasks/lib/checkpoints
--- @import flush_changes from tasks/lib/finalize_task
--- @import add_need from tasks/lib/needs
--- @import add_flag, args_end, format_record, has_ended, has_flag from tasks/lib/record
--- @import load_record, remove_flag from tasks/lib/record
--- @import admit_again, continue_flow, flow_to_continue, requeue_task from tasks/lib/requeue_task
--- @import tasks/lib/suspend as waits

local journal_key = KEYS[1] .. 'journal:' .. ARG.id
local checkpoint_key = KEYS[1] .. 'checkpoint:' .. ARG.id
local spawned_key = KEYS[1] .. 'spawned:' .. ARG.id

local function has_any_changed()
  for id, version in pairs(cjson.decode(ARG.versions)) do
    local task = load_record(id)
    if not task or tonumber(task.version) ~= version then return true end
  end
  return false
end

local function may_be_rewound(task)
  if has_ended(task) then return true end
  if task.state == STATE.RUNNING or has_flag(task, FLAG.CLEANS_UP) then return false end
  return has_flag(task, FLAG.HELD)
end

local function rewind_checkpoint(task)
  waits.withdraw(task)
  local entries = tonumber(redis.call('HGET', checkpoint_key, 'entries') or 0) or 0
  if entries >= tonumber(ARG.from) then redis.call('HDEL', checkpoint_key, 'state', 'entries') end
  local signals = redis.call('HGET', journal_key, 'signals')
  if signals and task.state == STATE.SUCCEEDED then save_checkpoint(task, 'signals', signals) end
  if redis.call('EXISTS', checkpoint_key) == 0 then remove_flag(task, FLAG.HAS_CHECKPOINT) end
end

local function drop_node(id)
  local node = load_record(id)
  if not node then return end
  add_flag(node, FLAG.DROPPED)
  add_flag(node, FLAG.FAILURE_HANDLED)
  redis.call('SET', KEYS[1] .. 't:' .. id, format_record(node), 'KEEPTTL')
end

local task = load_record(ARG.id)
if not task or has_flag(task, FLAG.RELEASED_NEEDS) then return 'missing' end
if not may_be_rewound(task) or has_any_changed() then return 'changed' end
if has_flag(task, FLAG.OUTCOME_USED) then return 'changed' end
begin_admission(ARG.on_full)
local refusal = admit_again(task, '')
if refusal then return refusal end

-- Start with a write that needs no memory, so that rewinding works even at maxmemory. Once a script
-- has made one write, Redis allows all its later writes.
redis.call('PERSIST', journal_key)
append_entries(task.id, { ARG.entry }, 1)
if redis.call('EXISTS', spawned_key) == 1 then redis.call('HSET', spawned_key, 'rewound', 1) end
rewind_checkpoint(task)
for id in string.gmatch(ARG.dropped, '%S+') do
  drop_node(id)
end
task.text = string.sub(task.text, 1, args_end(task)) -- drop the old outcome
redis.call('UNLINK', KEYS[1] .. 'o:' .. task.id)
requeue_task(task, ARG.changes)
write_admissions()
for id in string.gmatch(ARG.needed, '%S+') do
  add_need(task, id, NEEDED_AS.OTHER)
end

local flow = flow_to_continue(task)
local goes_on = not flow or continue_flow(flow, task)
if flow then flows.continue_retry(flow) end
flush_changes()
return goes_on and 'ok' or 'ok ' .. flow
