--[[
spawner/reply_to_command: sends a spawner's answer to the client that sent it a command.

KEYS[1]  root      prefix of every key of shard 0

ARGV[1]  command   the command's ID
ARGV[2]  answer    the answer, as JSON
ARGV[3]  ttl_ms    how long the answer is kept for the client

Returns  how many answers are waiting to be read
]]
local key = KEYS[1] .. 'inbox:order.' .. ARG.command
-- This script must work when Redis is out of memory. Redis accepts this first write even then, and
-- does not reject a script's later writes.
redis.call('PERSIST', key)
local length = redis.call('RPUSH', key, ARG.answer)
redis.call('PEXPIRE', key, ARG.ttl_ms)
return length
