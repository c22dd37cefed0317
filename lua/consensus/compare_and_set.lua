--[[
consensus/compare_and_set: writes a register if it has the expected version.
Call it only on shard 0.

A register is a named, versioned value of `client.consensus`.

KEYS[1]  root        prefix of every key of the shard
ARGV[1]  verify      1 to reject a Redis server that could lose writes; see
                     consensus/lib/single_server
ARGV[2]  name        the register's name
ARGV[3]  if_version  the expected version; 0 for a register that was never written
ARGV[4]  data        the new encoded register, containing the next version and a value of up to 1
                     MiB

Returns  {refusal, data}
         refusal   the reason why `verify` rejected this server, or "" if it did not
         data      the encoded register after the call, whether or not it was written
         Fails with the error WRONGSTORE <url> if the fleet uses the consensus store at that URL.

A retry of a successful call finds a later version and writes nothing. The returned data lists the
IDs of the latest writes, so the caller can tell that its write succeeded. A register is never
removed, so that no version is reused.

Small updates succeed even at maxmemory. Leaders renew their terms through registers, and must be
able to do so when a task backlog has filled Redis.
]]
--- @import other_store_error, why_unsafe from consensus/lib/single_server

local SMALL_BYTES = 2048
local wrong_store = other_store_error()
if wrong_store then return wrong_store end
local refusal = ARG.verify == '1' and why_unsafe()
if refusal then return { refusal, '' } end
local key = KEYS[1] .. 'register:' .. ARG.name
if (redis.call('HGET', key, 'version') or '0') ~= ARG.if_version then
  return { '', redis.call('HGET', key, 'data') or '' }
end
-- Let small updates succeed at maxmemory. Redis allows this no-op write even then, and accepts all
-- later writes of a script that has already written.
if ARG.if_version ~= '0' and #ARG.data <= SMALL_BYTES then redis.call('PERSIST', key) end
redis.call('ZADD', KEYS[1] .. 'registers', 0, ARG.name)
-- stylua: ignore
redis.call(
  'HSET', key,
  'version', string.format('%.0f', tonumber(ARG.if_version) + 1),
  'data', ARG.data
)
return { '', ARG.data }
