--[[
tasks/send_worker_command: puts an operator's command into the inbox of a worker.

KEYS[1]  root      prefix of every key of the shard. Call this script only on shard 0

ARGV[1]  worker    the worker name
ARGV[2]  command   the command as JSON, such as {"do": "drain"}
ARGV[3]  ttl_s     how long the command is kept for the worker

Returns  1 on success

A retried call does not add the command again. A second copy could stay in the inbox, and stop a
later worker with the same name.
]]
--- @once
local inbox = KEYS[1] .. 'inbox:' .. ARG.worker
redis.call('RPUSH', inbox, ARG.command)
redis.call('EXPIRE', inbox, ARG.ttl_s)
return 1
