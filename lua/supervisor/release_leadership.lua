--[[
supervisor/release_leadership: unregisters a supervisor, and ends its term if it is the leader.

KEYS[1]  root      prefix of every key of the shard. Call this script only on shard 0

ARGV[1]  name      the supervisor's name

Returns  1 if the supervisor was the leader, otherwise 0

A token in LIST handover wakes one waiting supervisor, which can become the leader at once instead
of when the lease ends. If another supervisor is the leader, its lease is unaffected.
]]
--- @import add_leader_event from lib/leader_event
--- @import get_leader, note_leading from supervisor/lib/leader

local TOKEN_MS = 10000
local name = ARG.name
redis.call('ZREM', KEYS[1] .. 'supervisors', name)
redis.call('DEL', KEYS[1] .. 'supervisor:' .. name)
local leader = get_leader()
if not leader or leader.name ~= name then return 0 end
redis.call('DEL', KEYS[1] .. 'leader', KEYS[1] .. 'handover')
redis.call('SET', KEYS[1] .. 'last-leader', name .. ' resigned')
note_leading()
redis.call('RPUSH', KEYS[1] .. 'handover', name)
redis.call('PEXPIRE', KEYS[1] .. 'handover', TOKEN_MS)
add_leader_event(leader.epoch, 'leader-resigned', name, 'no longer leads')
return 1
