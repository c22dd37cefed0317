--[[
bus/expire_nonces: sets a five-minute expiry on the deduplication records of finished listeners.

Redis records what a listener publishes, so that handling a redelivered message does not publish
duplicates. These records can expire once the listener has finished.

KEYS[1]  root      prefix of every key of the shard

ARGV[1...] owners  up to 500 IDs of such records; see bus/lib/publish_deduplication

Returns  always 1
]]
for _, owner in ipairs(ARGV) do
  redis.call('PEXPIRE', KEYS[1] .. 'bus:listener-nonces:' .. owner, 300000)
end
return 1
