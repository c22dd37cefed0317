--[[
tasks/lib/claim_holder: tells who holds a claim, from the first line of its record.
]]
-- Returns the holder of a claim ("id|fence") or nil, and whether that is the child of a worker.
local function holder_of(member)
  local text = redis.pcall('GETRANGE', KEYS[1] .. 't:' .. string.sub(member, 1, LENGTH.ID), 0, 511)
  local fence, holder = string.match(
    type(text) == 'string' and text or '',
    '^' .. STATE.RUNNING .. '%d+ (%d+) %d+ %d+ %d+ ([^ \n]+)'
  )
  if fence ~= string.sub(member, LENGTH.ID + 2) then return nil, false end
  local worker = string.match(holder, '^([^/]+)/')
  return holder, worker and redis.call('ZSCORE', KEYS[1] .. 'workers', worker) and true
end
