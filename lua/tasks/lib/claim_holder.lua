--[[
tasks/lib/claim_holder: finds out who holds a claim, reading only the start of the task's record.
]]
--- @import load_head from tasks/lib/record

-- Returns the fencing token and the holder of a running task, or nil.
local function read_holder(id)
  local task = load_head(id)
  if task and task.state == STATE.RUNNING then return task.fence, task.worker end
end

-- Returns the name of the process or outside agent that holds a claim ("id|fence"), or nil. The
-- second result is true if the holder is a child process of a registered worker.
local function holder_of(member)
  local fence, holder = read_holder(string.sub(member, 1, LENGTH.ID))
  if fence ~= string.sub(member, LENGTH.ID + 2) then return nil, false end
  local worker = string.match(holder, '^([^/]+)/')
  return holder, worker and redis.call('ZSCORE', KEYS[1] .. 'workers', worker) and true
end

return { read_holder = read_holder, holder_of = holder_of }
