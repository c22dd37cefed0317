--[[
tasks/retain_awaited_tasks: keeps awaited tasks' records from expiring while a task needs them.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  member    the waiting task's claim, as "<task ID>|<fencing token>"
ARGV[2...] ids     up to 500 awaited tasks; IDs without a record are skipped

Returns  1 on success, or 0 if the claim is no longer held and nothing was changed

If an awaited task in the same flow has already failed, its failure is marked as handled, so that it
does not fail the flow. The same happens when a task fails during the wait.
]]
--- @import add_need from tasks/lib/needs
--- @import add_flag, format_record, has_flag, load_record, option from tasks/lib/record
--- @import remove_flag from tasks/lib/record

local function handle_failure(flow, id)
  local task = load_record(id)
  if not task or option(task, OPTION.FLOW) ~= flow then return end
  if task.state ~= STATE.FAILED and task.state ~= STATE.CANCELLED then return end
  add_flag(task, FLAG.FAILURE_HANDLED)
  local flow_key = KEYS[1] .. 'flow:' .. flow
  if
    has_flag(task, FLAG.FAILURE_UNHANDLED)
    and redis.call('HGET', flow_key, 'state') == 'running'
  then
    remove_flag(task, FLAG.FAILURE_UNHANDLED)
    redis.call('HINCRBY', flow_key, 'unhandled', -1)
    if task.state == STATE.FAILED then redis.call('HINCRBY', flow_key, 'handled', 1) end
  end
  redis.call('SET', KEYS[1] .. 't:' .. id, format_record(task), 'KEEPTTL')
end

-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', KEYS[1] .. 'lease')
local holder = redis.call('ZSCORE', KEYS[1] .. 'lease', ARG.member)
  and load_record(string.sub(ARG.member, 1, LENGTH.ID))
if not holder then return 0 end
-- When a task waits for a failed task in the same flow, the failure counts as handled and does not
-- fail the flow. Skip this if the waiting task is the flow's callback, because the flow's outcome
-- is already decided by then.
local flow = not option(holder, OPTION.CALLBACK) and option(holder, OPTION.FLOW)
for i = ARG_INDEX.ids, #ARGV do
  add_need(holder, ARGV[i], NEEDED_AS.OTHER)
  if flow then handle_failure(flow, ARGV[i]) end
end
return 1
