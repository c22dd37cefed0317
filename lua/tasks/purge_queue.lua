--[[
tasks/purge_queue: cancels tasks that were in a queue's backlog, and frees their memory.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  queue     the queue name
ARGV[2]  is_short  1 if an earlier call of this purge has found Redis nearly full, otherwise 0
ARGV[3...] ids     up to 40 task IDs, in the order of their ready lists

Returns  {cancelled, is_short, must_stop}
         cancelled  how many tasks this call has cancelled
         is_short   the value for the next call
         must_stop  1 if Redis is full, and too many on_end hooks of cancelled tasks have yet to run

A task that has started since the caller selected it is cancelled as by tasks/cancel_task.

The arguments of the cancelled tasks are deleted; see tasks/lib/delete_arguments. That frees little
memory for small tasks. So once a purge has found Redis nearly full, it deletes their records too.
]]
--- @once
--- @import bytes_above, is_nearly_full from lib/memory_use
--- @import cancel_task from tasks/lib/cancel
--- @import release_data from tasks/lib/expiring_record
--- @import drop_task, flush_changes, propagate_completions from tasks/lib/finalize_task
--- @import remove_from_backlog from tasks/lib/finalize_task
--- @import ready_list_of from tasks/lib/make_ready
--- @import gone_marker from tasks/lib/mark_gone
--- @import trim_ready_list from tasks/lib/ready_index
--- @import add_flag, has_ended, has_flag, load_record, option from tasks/lib/record
--- @import tasks/lib/retention as retention

-- The purge stops if this many on_end hooks are pending while memory use is above
-- FILL_LEVEL.RESERVE. That many hook tasks take a few megabytes.
local WAITING_HOOKS_MAX = 10000
local TRIMS_MAX = 200
local name = ARG.queue
local cancelled = {}
local lists = {} -- the ready lists in which cancelled tasks may have left entries
local has_added_hooks = false
-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', KEYS[1] .. 'lease')

local function cancel(id)
  local task = load_record(id)
  if not task or has_ended(task) or task.queue ~= name then return end
  lists[ready_list_of(task)] = true
  if task.state == STATE.READY or task.state == STATE.SCHEDULED then
    remove_from_backlog(task)
    add_flag(task, FLAG.QUEUE_PURGED)
    drop_task(task, STATE.CANCELLED, 'cancelled', 'its queue was purged', 'purged')
  else
    cancel_task(task, 'its queue was purged')
  end
  cancelled[#cancelled + 1] = id
  if string.find(task.options, END_NOTICE.HEADER, 1, true) then has_added_hooks = true end
end

local function free_memory(task, is_short_of_memory)
  local has_large_args = redis.call('EXISTS', KEYS[1] .. 'p:' .. task.id) == 1
  release_data(task)
  if not is_short_of_memory or has_large_args or option(task, OPTION.FLOW) then return end
  retention.delete(task.id)
  -- If the task never ran (its version is 2), save more memory by also deleting the tombstone that
  -- detects retried enqueues (see tasks/lib/mark_gone). A retried enqueue would then recreate the
  -- task, but the task would still run only once.
  if task.version == 2 then redis.call('HDEL', gone_marker(task.id)) end
end

local function free_cancelled_tasks(is_short_of_memory)
  for _, id in ipairs(cancelled) do
    local task = load_record(id)
    if task and has_flag(task, FLAG.QUEUE_PURGED) then free_memory(task, is_short_of_memory) end
  end
end

-- Returns whether the purge must stop so that on_end hooks can catch up. Each cancelled task with
-- hooks creates another task, so purging many small tasks could multiply Redis's memory use and get
-- the server killed.
local function is_too_far_ahead_of_hooks()
  if not has_added_hooks then return false end
  local waiting = redis.call('HGET', KEYS[1] .. 'queue:' .. END_NOTICE.QUEUE, 'ready')
  return tonumber(waiting or 0) >= WAITING_HOOKS_MAX and bytes_above(FILL_LEVEL.RESERVE) > 0
end

local is_short_of_memory = ARG.is_short == '1' or is_nearly_full()
for at = ARG_INDEX.ids, #ARGV do
  cancel(ARGV[at])
end
local trims_left = TRIMS_MAX
for list in pairs(lists) do
  trims_left = trims_left - trim_ready_list(name, list, trims_left)
end
-- Notify the cancelled tasks' dependents first. Doing so needs the cancelled tasks' records, which
-- free_cancelled_tasks may delete.
propagate_completions()
free_cancelled_tasks(is_short_of_memory)
flush_changes()
return { #cancelled, is_short_of_memory and 1 or 0, is_too_far_ahead_of_hooks() and 1 or 0 }
