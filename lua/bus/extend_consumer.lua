--[[
bus/extend_consumer: extends the visibility timeout of all messages that a consumer holds.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  consumer  the consumer's name. This is a worker's child process that is alive, but
                   currently cannot extend its timeouts itself.
ARGV[2]  keep_ms   how long to remember this call. Pass the longest visibility timeout among the
                   consumer's groups.
ARGV[3]  hold_ms   the minimum extension, even if a group's visibility timeout is shorter

Returns  always 1

STRING bus:consumer-extended:<consumer> stores the time of the call and `hold_ms`.
bus/ack_and_receive reads it before it takes a message away from that consumer.
]]
--- @import now_text from lib/clock

-- This no-op write is allowed at maxmemory, and makes Redis accept the script's later writes.
redis.call('PERSIST', KEYS[1] .. 'bus:consumer-heartbeats')
redis.call('ZADD', KEYS[1] .. 'bus:consumer-heartbeats', now_text, ARG.consumer)
local key = KEYS[1] .. 'bus:consumer-extended:' .. ARG.consumer
redis.call('SET', key, now_text .. ' ' .. ARG.hold_ms, 'PX', ARG.keep_ms)
return 1
