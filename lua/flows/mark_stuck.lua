--[[
flows/mark_stuck: stores why a flow is stuck, and writes an event about it once.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's epoch; "" if the caller is not the leader
ARGV[2]  flow      the flow ID
ARGV[3]  moved     the time of the flow's last progress, as the caller read it from ZSET flows:open
ARGV[4]  sign      a fingerprint of the reason, used to avoid reporting the same reason twice
ARGV[5]  words     the human-readable reason, on one line

Returns  1 if the event "flow-stuck" was written
         0 if this reason was already reported, or the flow has changed since the caller read it

The flow's field `stuck` is "<moved> <sign> <words>". It is valid until the flow changes.

coordq/work/flows/status/view.py parses the flow's `stuck` field by position.
]]
--- @import stale_epoch_error from lib/epoch
--- @import add_leader_event from lib/leader_event

-- Start with a write that changes nothing, so that this works even if the flow is stuck because
-- Redis is at maxmemory. Once a script has made one write, Redis allows all its later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')
local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
local moved = redis.call('ZSCORE', KEYS[1] .. 'flows:open', ARG.flow)
if not moved or tonumber(moved) ~= tonumber(ARG.moved) then return 0 end
local key = KEYS[1] .. 'flow:' .. ARG.flow
local prefix = ARG.moved .. ' ' .. ARG.sign .. ' '
local reported = redis.call('HGET', key, 'stuck')
if reported and string.sub(reported, 1, #prefix) == prefix then return 0 end
redis.call('HSET', key, 'stuck', prefix .. ARG.words)
add_leader_event(ARG.epoch ~= '' and ARG.epoch or '0', 'flow-stuck', ARG.flow, ARG.words)
return 1
