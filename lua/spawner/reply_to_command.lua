--[[
spawner/reply_to_command: sends a spawner's answer to a command to the client that waits for it.

KEYS[1]  root      prefix of every key of shard 0

ARGV[1]  command   its id
ARGV[2]  answer    JSON
ARGV[3]  ttl_ms    how long the answer is kept for the client

Returns  how many answers are waiting to be read
]]
local key = KEYS[1] .. 'inbox:order.' .. ARG.command
-- A full Redis allows this first write, and then all others: fleets can be controlled when Redis is
-- full.
redis.call('PERSIST', key)
local length = redis.call('RPUSH', key, ARG.answer)
redis.call('PEXPIRE', key, ARG.ttl_ms)
return length
