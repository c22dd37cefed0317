--[[
tasks/lib/needs: tracks which other tasks a task needs, so that their records are not deleted.

A replay looks up the tasks that the handler has spawned or waited for. So a task needs their
records for as long as it can run again. It also needs the tasks whose budgets it spends from.
These references are stored in two keys, which tasks/lib/retention checks before it deletes a
record:

  LIST needs:<id>      the tasks that <id> needs; marked by FLAG.NEEDS_OTHERS
  ZSET needed-by:<id>  the tasks that need <id>, scored with NEEDED_AS; marked by
                       FLAG.NEEDED_BY_OTHERS

If the two tasks are on different shards, both shards have these keys, and shards/lib/outbox keeps
them in sync.

These functions may write the task tables that are passed to them back to Redis, so those tables
must be up to date.
]]
--- @import is_on_other_shard, send_to_shard from shards/lib/outbox
--- @import add_flag, format_record, has_ended, has_flag, load_record, option from tasks/lib/record
--- @import on_task_keys from tasks/lib/task_keys

local function persist_task(id)
  redis.call('PERSIST', KEYS[1] .. 't:' .. id)
  on_task_keys(id, 'PERSIST')
end

local function write_flag(task, letter)
  if has_flag(task, letter) then return end
  add_flag(task, letter)
  redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task), 'KEEPTTL')
end

-- Retains the record of task `id` for the task `holder`. Also retains any fallback tasks, which run
-- if `id` fails. `needed_as` gives the reason, as a NEEDED_AS value. Pass the record of `id` as
-- `task` if it is already loaded.
local function add_need(holder, id, needed_as, task)
  local score = string.format('%d', needed_as)
  local function link(needed_id)
    local key = KEYS[1] .. 'needed-by:' .. needed_id
    local is_new = redis.call('ZADD', key, 'NX', score, holder.id) == 1
    if is_new then redis.call('RPUSH', KEYS[1] .. 'needs:' .. holder.id, needed_id) end
    return is_new
  end

  write_flag(holder, FLAG.NEEDS_OTHERS)
  if not task and is_on_other_shard(id) then
    link(id)
    return send_to_shard(id, 'keep', id, holder.id, score)
  end
  task = task or load_record(id)
  for _ = 1, FLOWS.FALLBACKS_MAX do
    if not task or task.id == holder.id or not link(task.id) then return end
    write_flag(task, FLAG.NEEDED_BY_OTHERS)
    if has_ended(task) then persist_task(task.id) end
    local fallback_id = option(task, OPTION.FALLBACK)
    task = fallback_id and load_record(fallback_id)
  end
end

-- Retains the tasks whose budgets `task` has inherited.
local function keep_budget_owners(task)
  for owner in string.gmatch(option(task, OPTION.INHERITED_BUDGETS) or '', '[^,]+') do
    add_need(task, owner, NEEDED_AS.RECORD_ONLY)
  end
end

return {
  persist_task = persist_task,
  write_flag = write_flag,
  add_need = add_need,
  keep_budget_owners = keep_budget_owners,
}
