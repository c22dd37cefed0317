--[[
engine/copy_info: stores a copy of INFO for scripts that may not call it; see lib/server_info.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  info      lines of INFO, each of which follows a newline

Returns  1. Nothing is stored if the user may only read.
]]
local key = KEYS[1] .. 'server-info'
-- At maxmemory, Redis allows a script's writes only if the first needs no memory, like PERSIST.
redis.pcall('PERSIST', key)
redis.pcall('SET', key, ARG.info, 'EX', 60)
return 1
