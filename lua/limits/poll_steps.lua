--[[
limits/poll_steps: returns the waiting steps of a process that should ask again; shard 0 only.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  process   as in limits/start_step

Returns  {ticket, ...}  up to 100, each once. If the reply is lost, they ask later by themselves.

It also handles what is due, since workers whose slots are full of waiting steps claim nothing.
]]
--- @include tasks/lib/finalize_task
--- @include tasks/lib/promote
-- This must work on a full Redis, which allows this first write and then all later ones.
redis.call('PERSIST', KEYS[1] .. 'lease')
promote()
flush_changes()
return redis.call('SPOP', KEYS[1] .. 'step-invitations:' .. ARG.process, 100)
