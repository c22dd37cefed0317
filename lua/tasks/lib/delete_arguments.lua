--[[
tasks/lib/delete_arguments: deletes the arguments of a task that has succeeded or was purged.

This frees memory. In the task's record, the arguments become null and FLAG.ARGUMENTS_DELETED is
set. The task can then never run again.
]]
--- @import adopt_blob, blob_name, owner_of_blob from blobs/lib/adopt
--- @import add_flag, args_end, format_record, has_flag, option from tasks/lib/record

local function has_open_end_notice(task)
  if not string.find(task.options, END_NOTICE.HEADER, 1, true) then return false end
  local key = KEYS[1] .. 'needed-by:' .. task.id
  return redis.pcall('ZCOUNT', key, NEEDED_AS.RECORD_ONLY, NEEDED_AS.RECORD_ONLY) ~= 0
end

local function is_django_task(task)
  return string.find(option(task, OPTION.REQUIREMENT) or '', '^django%.task')
end

-- Returns whether the outcome of a task cannot be read or shown without its arguments.
local function outcome_needs_arguments(task)
  -- Built-in tasks keep data in their arguments, such as a verdict's question or an RQ job's ID.
  if string.find(task.name, '^coordq%.') or task.name == 'rq.job' then return true end
  local has_never_run = task.state == STATE.CANCELLED and task.worker == '-' and task.attempt == 0
  if has_never_run and not has_flag(task, FLAG.HAS_JOURNAL) then return false end
  -- Two more kinds of task need their arguments. If a task has secret arguments, their values must
  -- be known in order to mask them in the result. A django.tasks result includes the arguments.
  return string.find(task.options, '%22coordq-secrets%22', 1, true) or is_django_task(task)
end

local function has_spare_arguments(task)
  if task.state ~= STATE.SUCCEEDED and not has_flag(task, FLAG.QUEUE_PURGED) then return false end
  if has_flag(task, FLAG.ARGUMENTS_DELETED) then return false end
  -- Keep the arguments of a flow's callback, because it runs again if the flow is retried.
  if option(task, OPTION.CALLBACK) then return false end
  return not has_open_end_notice(task) and not outcome_needs_arguments(task)
end

-- Lets blobs/sweep delete a task's arguments from the blob store, although the task's record stays.
-- See adopt_blob in blobs/lib/adopt for the format of `reference`.
local function release_blob(task, reference)
  local blob = blob_name(reference)
  -- Keep the blob of a flow node, because other nodes may read the same blob.
  if not blob or option(task, OPTION.FLOW) then return end
  local NO_TASK = string.rep('0', LENGTH.ID)
  if owner_of_blob(blob) == task.id then adopt_blob(NO_TASK, reference) end
end

-- Deletes a task's arguments and returns the bytes freed. `task` must match the stored record.
local function delete_arguments(task)
  local key = KEYS[1] .. 'p:' .. task.id
  local stop = args_end(task)
  local bytes = stop - task.args_start + (tonumber(redis.pcall('STRLEN', key)) or 0)
  redis.call('UNLINK', key)
  release_blob(task, string.sub(task.text, task.args_start, stop))
  local before = string.sub(task.text, 1, task.args_start - 1)
  task.text = before .. 'null' .. string.sub(task.text, stop + 1)
  add_flag(task, FLAG.ARGUMENTS_DELETED)
  redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task), 'KEEPTTL')

  local flow = task.state == STATE.CANCELLED and option(task, OPTION.FLOW)
  if flow and redis.call('EXISTS', KEYS[1] .. 'flow:' .. flow) == 1 then
    -- Tell flows/retry that this node cannot run again.
    redis.pcall('HSET', KEYS[1] .. 'flow:' .. flow, 'purged_node', task.id)
  end
  return bytes
end

return {
  has_open_end_notice = has_open_end_notice,
  is_django_task = is_django_task,
  has_spare_arguments = has_spare_arguments,
  delete_arguments = delete_arguments,
}
