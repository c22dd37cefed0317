--[[
journal/lib/last_write: reads the serial number of a run's last stored write.

Runs number their writes so that lost writes can be detected; see journal/lib/writes.
]]
-- Returns the serial number of the last journal write that a claim ("id|fence") has stored, or 0.
-- Also returns whether any claim of the same task has stored a write. `stored` is the field
-- last_write, if the caller has already read it.
local function last_write_of(member, stored)
  if stored == nil then
    stored =
      redis.pcall('HGET', KEYS[1] .. 'journal:' .. string.sub(member, 1, LENGTH.ID), 'last_write')
  end
  if type(stored) ~= 'string' then return 0, false end
  local fence, serial = string.match(stored, '^(%d+) (%d+)$')
  if fence ~= string.sub(member, LENGTH.ID + 2) then return 0, true end
  return tonumber(serial), true
end
