--[[
supervisor/report_majority: makes a shard read-only while the consensus store has no quorum.

Callers report whether they can reach a majority of the store's members (its voters). The shard
becomes read-only once no caller has reached a majority for a while.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  id        the consensus store's ID
ARGV[2]  reached   1 if the caller has reached a majority, otherwise 0
ARGV[3]  valid_ms  how long this report stays valid
ARGV[4]  grace_ms  how long the majority must be unreachable before the shard becomes read-only
ARGV[5]  who       the caller's name, without spaces

Returns  1 if the shard is read-only for lack of a majority; else 0

The shard stays writable if its last leader had on_minority = continue, or an operator has ended
this read-only mode. An operator's own read-only mode is not touched.
]]
--- @import now from lib/clock
--- @import BINDING_KEY from lib/epoch
--- @import add_leader_event from lib/leader_event
--- @import binding_number from supervisor/lib/election_mode
--- @import note_majority from supervisor/lib/majority

-- This script must work when Redis is out of memory. Redis accepts this first write even then, and
-- does not reject a script's later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')
local store_id, store_url, on_minority, forced =
  unpack(redis.call('HMGET', BINDING_KEY, 'id', 'url', 'on-minority', 'forced'))
if store_id ~= ARG.id then return 0 end
if ARG.reached == '1' then
  note_majority(ARG.who, math.max(tonumber(ARG.valid_ms), binding_number('majority') - now))
  return 0
end
local is_in_grace = now < binding_number('majority') + tonumber(ARG.grace_ms)
if is_in_grace or on_minority == 'continue' or forced then return 0 end
local key = KEYS[1] .. 'read-only'
local kind = string.match(redis.call('GET', key) or '', '^%l*')
if kind == 'operator' then return 0 end
if kind ~= 'voters' then
  local reason = 'no majority of the voters of ' .. (store_url or '?') .. ' answers'
  redis.call('SET', key, string.format('voters %.0f ', now) .. ARG.who .. ' ' .. reason)
  add_leader_event('0', 'read-only', 'fleet', 'by ' .. ARG.who .. ': ' .. reason)
end
redis.call('PEXPIRE', key, ARG.valid_ms)
return 1
