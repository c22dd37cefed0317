--[[
spawner/send_command: sends a command to the spawner of a fleet.

KEYS[1]  root      prefix of every key of shard 0

ARGV[1]  name      the fleet's name
ARGV[2]  command   the command as JSON, including an ID that the spawner uses to drop duplicates
ARGV[3]  ttl_ms    how long the command is kept for the spawner

Returns  1 if the command was queued, or 0 if the fleet has no running spawner
]]
--- @once
if redis.call('EXISTS', KEYS[1] .. 'spawner:' .. ARG.name) == 0 then return 0 end
local key = KEYS[1] .. 'inbox:fleet.' .. ARG.name
-- This script must work when Redis is out of memory. Redis accepts this first write even then, and
-- does not reject a script's later writes.
redis.call('PERSIST', key)
redis.call('RPUSH', key, ARG.command)
redis.call('PEXPIRE', key, ARG.ttl_ms)
return 1
