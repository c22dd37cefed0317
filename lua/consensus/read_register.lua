--[[
consensus/read_register: returns a register, which is a named, versioned value.
Call it only on shard 0.

KEYS[1]  root      prefix of every key of the shard
ARGV[1]  verify    1 to reject a Redis server that could lose writes; see
                   consensus/lib/single_server
ARGV[2]  name      the register's name
ARGV[3]  after     the version that the caller already has, or 0 if it has none

Returns  {refusal, data}
         refusal   the reason why `verify` rejected this server, or "" if it did not
         data      the encoded register, or "" if it is not newer than `after`
         Fails with the error WRONGSTORE <url> if the fleet uses the consensus store at that URL.
]]
--- @import other_store_error, why_unsafe from consensus/lib/single_server

local wrong_store = other_store_error()
if wrong_store then return wrong_store end
local refusal = ARG.verify == '1' and why_unsafe()
if refusal then return { refusal, '' } end
local key = KEYS[1] .. 'register:' .. ARG.name
local version = tonumber(redis.call('HGET', key, 'version') or '0')
if version and version <= tonumber(ARG.after) then return { '', '' } end
return { '', redis.call('HGET', key, 'data') or '' }
