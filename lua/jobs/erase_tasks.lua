--[[
jobs/erase_tasks: cancels or deletes tasks for an erase.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  action    "cancel", "force" to cancel without clean-up steps, or "delete"
ARGV[2...] ids     up to 40 task IDs

Returns  how many of the IDs were handled. Call again with the others

"delete" skips unfinished tasks. A record that a flow or another task still needs stays for as long
as tasks/lib/retention says, but with FLAG.ERASED and without any of the user's data.
]]
--- @import spend_work, work_left from lib/work
--- @import cancel_task from tasks/lib/cancel
--- @import flush_changes, propagate_completions, reason_json from tasks/lib/finalize_task
--- @import ready_list_of from tasks/lib/make_ready
--- @import trim_ready_list from tasks/lib/ready_index
--- @import add_flag, format_record, has_ended, has_flag, load_record, option from tasks/lib/record
--- @import tasks/lib/retention as retention

local REASON = 'erased'
-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', KEYS[1] .. 'lease')

local function cancel(task)
  local is_forced = ARG.action == 'force'
  if not task then return end
  local list = ready_list_of(task)
  local is_stopping = has_flag(task, FLAG.CANCEL_REQUESTED) and not is_forced
  if not has_ended(task) and not is_stopping then cancel_task(task, REASON, is_forced) end
  -- The list's key names the tenant, and there may be no worker to empty it.
  spend_work(2 * trim_ready_list(task.queue, list, 20))
end

-- Rewrites a record so that only the task's state and its links to other tasks remain.
local function empty_record(task)
  local LINKS = OPTION.FLOW
    .. OPTION.EDGES
    .. OPTION.FALLBACK
    .. OPTION.FALLBACK_FOR
    .. OPTION.CALLBACK
    .. OPTION.SPAWNED_BY
    .. OPTION.INHERITED_BUDGETS
  local spec = task.queue .. ' ' .. task.name
  for link in string.gmatch(task.options, ' [' .. LINKS .. ']=[^ ]*') do
    spec = spec .. link
  end
  -- A reference to the deleted key o:<id> gives a reader an error, and not a wrong result.
  local outcome = task.state == STATE.SUCCEEDED and '@0' or reason_json('cancelled', REASON)
  task.text = string.sub(task.text, 1, task.status_end) .. spec .. '\nnull\n' .. outcome
  add_flag(task, FLAG.ERASED)
  add_flag(task, FLAG.ARGUMENTS_DELETED)
  redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task), 'KEEPTTL')
end

local function delete(id, task)
  if task and not has_ended(task) then return end
  for _, kind in ipairs({ 'p:', 'o:' }) do
    spend_work((tonumber(redis.pcall('STRLEN', KEYS[1] .. kind .. id)) or 0) / LENGTH.INLINE_MAX)
  end
  local unique_key = task and KEYS[1] .. 'unique:' .. (option(task, OPTION.UNIQUE) or '')
  if unique_key and redis.pcall('GET', unique_key) == id then redis.call('DEL', unique_key) end
  retention.delete(id)
  local kept = load_record(id)
  if not kept then return end
  retention.delete_data(id)
  empty_record(kept)
end

local handled = 0
for at = ARG_INDEX.ids, #ARGV do
  if work_left() <= 0 then break end
  local task = load_record(ARGV[at])
  if ARG.action == 'delete' then
    delete(ARGV[at], task)
  else
    cancel(task)
  end
  propagate_completions()
  spend_work(2 * WORK.PER_TRANSITION)
  handled = handled + 1
end
flush_changes()
return handled
