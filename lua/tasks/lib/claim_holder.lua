--[[
tasks/lib/claim_holder: finds out who holds a claim, reading only the start of the task's record.
]]
-- Returns the fencing token and the holder of a running task, or nil.
local function read_holder(id)
  local text = redis.pcall('GETRANGE', KEYS[1] .. 't:' .. id, 0, 511)
  return string.match(
    type(text) == 'string' and text or '',
    '^' .. STATE.RUNNING .. '%d+ (%d+) %d+ %d+ %d+ ([^ \n]+)'
  )
end

-- Returns the name of the process or outside agent that holds a claim ("id|fence"), or nil. The
-- second result is true if the holder is a child process of a registered worker.
local function holder_of(member)
  local fence, holder = read_holder(string.sub(member, 1, LENGTH.ID))
  if fence ~= string.sub(member, LENGTH.ID + 2) then return nil, false end
  local worker = string.match(holder, '^([^/]+)/')
  return holder, worker and redis.call('ZSCORE', KEYS[1] .. 'workers', worker) and true
end
