--[[
limits/park_steps: notes that the run of some waiting steps has ended; shard 0 only.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  fence     that of the run's claim
ARGV[2...] tickets  up to 25; see limits/lib/step_limits

Returns  1
]]
--- @include tasks/lib/finalize_task
-- This must work on a full Redis, which allows this first write and then all later ones.
redis.call('PERSIST', KEYS[1] .. 'lease')
for at = ARG_INDEX.tickets, #ARGV do
  get_limits().steps().park(ARGV[at], ARG.fence)
end
flush_changes()
return 1
