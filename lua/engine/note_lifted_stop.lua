--[[
engine/note_lifted_stop: records whether coordq has turned stop-writes-on-bgsave-error off.

If the caller dies, engine/take_snapshot_turn then tells another process to turn it on again.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  run_id    the server's run ID, since a restart resets the setting, or "" if it is on again

Returns  1
]]
local key = KEYS[1] .. 'marks:snapshots'
-- At maxmemory, Redis allows a script's writes only if the first needs no memory, like PERSIST.
redis.call('PERSIST', key)
redis.call('HSET', key, 'lifted', ARG.run_id)
return 1
