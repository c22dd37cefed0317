--[[
plans/free_results: deletes one batch of the task results that belong to deleted plans.

KEYS[1]  root       prefix of every key of the shard

ARGV[1]  item_ttl_s the default result TTL of plan items; tasks with another TTL are skipped

Returns  1 if the caller should call again, or 0 if no results are left

SET plans:deleted lists the deleted plans, and SET plan-deleted-tasks:<plan_id> lists their tasks.
tasks/lib/retention keeps a result for as long as another task needs it.
]]
--- @import spend_work, work_left from lib/work
--- @import flush_changes, propagate_completions from tasks/lib/finalize_task
--- @import load_record, option from tasks/lib/record
--- @import replace_spec, spec_of, with_option from tasks/lib/replace_spec
--- @import tasks/lib/retention as retention

local index = KEYS[1] .. 'plans:deleted'
local plan_id = redis.call('SRANDMEMBER', index)
if not plan_id then return 0 end
-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', index)

local function free_result(task)
  spend_work(#task.text / WORK.BYTES_PER_UNIT)
  if option(task, OPTION.RESULT_TTL) ~= ARG.item_ttl_s then return end
  if task.state == STATE.SUCCEEDED or task.state == STATE.CANCELLED then
    return retention.delete(task.id)
  end
  -- Keep unfinished tasks and dead letters, but give them the ordinary result TTL. Pad the new TTL
  -- with zeros, because changing the record's length would make the queue's byte counter wrong.
  local ORDINARY_TTL_S = '600'
  local ttl_s = string.rep('0', #ARG.item_ttl_s - #ORDINARY_TTL_S) .. ORDINARY_TTL_S
  task.options = with_option(task.options, OPTION.RESULT_TTL, ttl_s)
  replace_spec(task, spec_of(task))
  redis.call('SET', KEYS[1] .. 't:' .. task.id, task.text)
end

local tasks_key = KEYS[1] .. 'plan-deleted-tasks:' .. plan_id
while work_left() > 0 do
  local id = redis.call('SPOP', tasks_key)
  if not id then
    redis.call('SREM', index, plan_id)
    break
  end
  local task = load_record(id)
  if task then free_result(task) end
  propagate_completions()
  spend_work(WORK.PER_TRANSITION)
end
flush_changes()
return redis.call('EXISTS', index)
