--[[
run_cache/renew: renews the reservations of a process's cached runs, and says which have to go.

KEYS[1]  root      prefix of every key of the shard

ARGV[1...] members  "id|fence" of at most 100 claims whose runs are cached

Returns  {member, ...}  those whose task has ended, is no longer reserved for them, or has waited
                        too long for a slot of this process while another one had room

See run_cache/lib/reservation.
]]
--- @include lib/clock
--- @include run_cache/lib/reservation
local PATIENCE_MS = 500

local function has_to_go(member)
  local id = string.sub(member, 1, LENGTH.ID)
  local found = reservation.of_claim(member)
  if not found then return true end
  -- Also for a run that has to go, since its handler has yet to unwind.
  redis.call('PEXPIRE', KEYS[1] .. 'cached:' .. id, reservation.TTL_MS)
  local state = redis.pcall('GETRANGE', KEYS[1] .. 't:' .. id, 0, 0) -- see tasks/lib/record
  if state == STATE.SCHEDULED then
    return now - (reservation.handed_over_at(id, found.process) or now) > PATIENCE_MS
  end
  return state ~= STATE.SUSPENDED and state ~= STATE.READY and state ~= STATE.RUNNING
end

local leaving = {}
for at = ARG_INDEX.members, #ARGV do
  if has_to_go(ARGV[at]) then leaving[#leaving + 1] = ARGV[at] end
end
return leaving
