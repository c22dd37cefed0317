--[[
memory/restore: restores the metadata of archived memory entries after Redis has lost it.
Call it only on shard 0.

The leader reads the entries from the cold store (the external archive), one page per call.

KEYS[1]  root        prefix of every key of the shard

ARGV[1]  epoch       the leader's epoch
ARGV[2]  deadline_ms after this time the call does nothing. A tombstone keeps a forgotten entry from
                     being restored, but a late call could arrive after the tombstone is gone
ARGV[3]  last_id     the ID after which the next page begins, which is saved so that the restore can
                     resume. Pass '' with the last page.
ARGV[4...] entries   the ID and encoded metadata of each of up to 50 entries; see memory/lib/memory

Returns  how many were restored
]]
--- @import now from lib/clock
--- @import stale_epoch_error from lib/epoch
--- @import memory/lib/memory as memory

local stale = stale_epoch_error(ARG.epoch)
if stale then return stale end
if now > tonumber(ARG.deadline_ms) then return 0 end
local known = memory.root .. 'known'
local restored = 0
for at = ARG_INDEX.entries, #ARGV, 2 do
  local id, text = ARGV[at], ARGV[at + 1]
  if memory.forgotten(id) == 0 and redis.call('HSETNX', known, id, text) == 1 then
    local state = memory.read(id)
    if state then
      restored = restored + 1
      -- The restored entry is not in the counters yet. Clearing this makes memory.write add it.
      state.counted = nil
      memory.write(id, state)
    else
      redis.call('HDEL', known, id)
    end
  end
end
local store = memory.root .. 'store'
if ARG.last_id == '' then
  redis.call('HDEL', store, 'restore_after')
else
  redis.call('HSET', store, 'restore_after', ARG.last_id)
end
return restored
