--[[
memory/import: stores an exported entry with its times, counters and successor.
Call it only on shard 0.

An entry's successor is the newer entry that supersedes it.

KEYS[1]  root        prefix of every key of the shard

ARGV[1]  known       what to do if the entry already exists:
                     'keep' leaves it unchanged.
                     'replace' stores it again, for an entry whose body the cold store has lost.
                     'supersede' links it to `superseded_by`. To rule out cycles, use this only if
                     that entry and all its successors were just imported
ARGV[2]  created_us  the creation time, or 0 for now
ARGV[3]  count       how many times the entry was added
ARGV[4]  uses        how many times a search returned the entry
ARGV[5]  used_ms     the time of the last use, or 0 for now
ARGV[6]  expires_ms  the expiry time, or 0 for none
ARGV[7]  superseded_by  the successor's ID, or ''; ignored if that entry does not exist
ARGV[8...] addition  the 14 arguments of memory/add

Returns  the reply of memory/add, or one of these if the entry was not stored:
         {'expired'}      the entry has already expired
         {'known', tier}  the entry already exists in this tier
]]
--- @import now from lib/clock
--- @import memory/lib/memory as memory
--- @import add_entry, read_addition from memory/lib/memory_add

local addition = read_addition(ARGV, ARG_INDEX.addition)
local id = addition.id
local expires_ms = tonumber(ARG.expires_ms)

local function link_to_successor(state)
  if state.superseded_by ~= '' or not memory.live(ARG.superseded_by) then return end
  state.superseded_by = ARG.superseded_by
  memory.update(id, state)
  memory.review(id, state)
end

if memory.earlier_result(addition.nonce) then return add_entry(addition) end
if expires_ms > 0 and expires_ms <= now then return { 'expired' } end
local known = memory.live(id)
if known and ARG.known == 'supersede' then link_to_successor(known) end
if known and (ARG.known ~= 'replace' or known.bytes > 0) then return { 'known', known.tier } end
if known then
  -- Make a harmless write that fails if Redis is out of memory. It must come before the deletion,
  -- because Redis checks its memory limit only on a script's first write.
  redis.call('HSETNX', memory.root .. 'totals', 'bytes', 0)
  memory.delete(id)
end

addition.ttl_ms = math.max(0, expires_ms - now)
local reply = add_entry(addition)
if reply[1] ~= 'ok' then return reply end
local state = memory.read(id)
if ARG.created_us ~= '0' then state.created_us = tonumber(ARG.created_us) end
if ARG.used_ms ~= '0' then state.used_ms = tonumber(ARG.used_ms) end
state.count = tonumber(ARG.count)
state.uses = tonumber(ARG.uses)
if ARG.superseded_by ~= id and memory.live(ARG.superseded_by) then
  state.superseded_by = ARG.superseded_by
end
memory.write(id, state)
return reply
