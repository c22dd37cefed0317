--[[
claims/list: returns one page of the claims held by outside agents, which are not workers.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  cursor    "" for the first page, then the cursor from the previous reply, until that is ""

Returns  {cursor, {member, claimant, ...}}, with one pair for each unexpired claim. A claim may
         appear on more than one page.
         member    the claim, as "<task ID>|<fencing token>"
         claimant  the name of the agent that holds the claim
]]
--- @import now from lib/clock
--- @import holder_of from tasks/lib/claim_holder

local page =
  redis.call('ZSCAN', KEYS[1] .. 'lease', ARG.cursor == '' and '0' or ARG.cursor, 'COUNT', 500)
local held = {}
for i = 1, #page[2], 2 do
  local ends_ms = tonumber(page[2][i + 1])
  local has_own_lease = now < ends_ms and ends_ms < LEASE.FIRST_WORKER_SCORE
  local holder, is_worker
  if has_own_lease then
    holder, is_worker = holder_of(page[2][i])
  end
  if holder and not is_worker then
    held[#held + 1] = page[2][i]
    held[#held + 1] = holder
  end
end
return { page[1] == '0' and '' or page[1], held }
