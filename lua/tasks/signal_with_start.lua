--[[
tasks/signal_with_start: sends a signal to the holder of a unique key, creating the task if needed.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      the signal name
ARGV[2]  value     JSON that the wait returns
ARGV[3]  nonce     identifies the call, so that a retry has no further effect
ARGV[4]  nonce_ms  how long the nonce is remembered
ARGV[5]  digest    the digest of the name and value, which detects a nonce that is reused for a
                   different signal
ARGV[6]  on_full   what to do if the queue is full, as in tasks/enqueue
ARGV[7...] groups  the task to create if none holds the key, in the format of tasks/enqueue. It must
                   have a unique key and no UNIQUE_MODE

Returns  what tasks/enqueue returns. The signal is stored if the status is CREATED or DUPLICATE
         {"too-many", id}  task `id` already has 1,000 unread signals
         {"ending", id}    task `id` is stopping or has ended, so it would never read the signal
         {"other", id}     the nonce was used for another signal
         {"foreign", id}   the unread signals of task `id` were not written by coordq
         Nothing was changed in these four cases.

See tasks/lib/unread_signals. tasks/finish restarts a handler that returns with signals unread.
]]
--- @guard replica_error from durability/lib/require_replica
--- @import count_change from lib/count_change
--- @import read_only_error from lib/read_only
--- @import create_tasks, read_groups from tasks/lib/create_tasks
--- @import flush_changes from tasks/lib/finalize_task
--- @import has_any_flag, has_ended, load_record, save_record from tasks/lib/record
--- @import tasks/lib/suspend as waits
--- @import tasks/lib/unread_signals as unread_signals

local UNREAD_MAX = 1000
local groups = read_groups(ARGV, ARG_INDEX.groups)
local unique = groups[1].unique
local new_id, args = unpack(ARGV, groups[1].first, groups[1].last)
local nonce_key = KEYS[1] .. 'answer-nonce:' .. ARG.nonce

local function sent_to(id)
  return { 'ok', id == new_id and ENQUEUED.CREATED or ENQUEUED.DUPLICATE .. id }
end

-- Returns the error reply if the signal cannot be added to a task's unread signals.
local function refuse_addition(task)
  if unread_signals.is_damaged(task, ARG.name) then return { 'foreign', task.id } end
  if unread_signals.count(task) >= UNREAD_MAX then return { 'too-many', task.id } end
end

-- Returns the task that holds the unique key, creating it if needed. On failure, returns nil and
-- the script's reply.
local function find_or_create_receiver()
  local answer = create_tasks(ARG.on_full, groups)
  if answer[1] ~= 'ok' then return nil, answer end
  if answer[2] == ENQUEUED.CREATED then return load_record(new_id) end
  if string.sub(answer[2], 1, 1) ~= ENQUEUED.DUPLICATE then return nil, answer end
  local id = string.sub(answer[2], 2)
  local holder = load_record(id)
  local STOPS = FLAG.CANCEL_REQUESTED .. FLAG.TOTAL_TIMEOUT_PASSED
  if not holder or has_ended(holder) or has_any_flag(holder, STOPS) then
    return nil, { 'ending', id }
  end
  local refusal = refuse_addition(holder)
  if refusal then return nil, refusal end
  return holder
end

local function resume_or_write(task)
  local wait = task.state == STATE.SUSPENDED and waits.get(task)
  local is_resumed = wait and waits.resume_with_unread(task, wait, math.huge)
  if not is_resumed then save_record(task) end
end

local receipt = redis.call('GET', nonce_key)
if receipt then
  local id = string.sub(receipt, 1, LENGTH.ID)
  return receipt == id .. ARG.digest and sent_to(id) or { 'other', id }
end
local stopped = read_only_error(ARG.on_full)
if stopped then return stopped end
local dead_letter = unread_signals.failed_receiver(unique)
local cannot_pass_on = dead_letter and refuse_addition(dead_letter)
if cannot_pass_on then return cannot_pass_on end
local task, refusal = find_or_create_receiver()
if not task then return refusal end

-- Store the nonce first, so that a full Redis rejects the signal. Redis rejects a script only if
-- its first write needs memory.
redis.call('SET', nonce_key, task.id .. ARG.digest, 'PX', ARG.nonce_ms)
count_change()
if dead_letter then unread_signals.pass_on(dead_letter, task, unique) end
unread_signals.add(task, ARG.name, ARG.value, args)
if task.id == new_id then unread_signals.note_start(task) end
resume_or_write(task)
flush_changes()
return sent_to(task.id)
