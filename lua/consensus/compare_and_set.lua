--[[
consensus/compare_and_set: writes a register if it has the expected version; shard 0 only.

KEYS[1]  root        prefix of every key of the shard
ARGV[1]  verify      1: refuse unless the server is alone and persistent
ARGV[2]  name        of the register
ARGV[3]  if_version  the version that it must have; 0 if it was never written
ARGV[4]  data        the encoded register with the next version, with a value of at most 1 MiB

Returns  {refusal, data}
         refusal     why the server is not used, see consensus/lib/single_server; else ""
         data        the encoded register after the call
         an error WRONGSTORE <url>: the fleet uses that consensus store

A repeated call finds a later version and writes nothing. The data holds the ids of the latest
writes, by which the caller recognizes its own. A register is never removed, so that no version
comes back.

A full Redis still takes small data for a register that exists, so that a backlog of tasks ends no
leader's term.
]]
--- @include supervisor/lib/election_mode
--- @include consensus/lib/single_server
local SMALL_BYTES = 2048
local wrong_store = wrong_store_error('')
if wrong_store then return wrong_store end
local refusal = ARG.verify == '1' and why_unsafe()
if refusal then return { refusal, '' } end
local key = KEYS[1] .. 'register:' .. ARG.name
if (redis.call('HGET', key, 'version') or '0') ~= ARG.if_version then
  return { '', redis.call('HGET', key, 'data') or '' }
end
-- A full Redis allows this first write, and then all others.
if ARG.if_version ~= '0' and #ARG.data <= SMALL_BYTES then redis.call('PERSIST', key) end
redis.call('ZADD', KEYS[1] .. 'registers', 0, ARG.name)
-- stylua: ignore
redis.call(
  'HSET', key,
  'version', string.format('%.0f', tonumber(ARG.if_version) + 1),
  'data', ARG.data
)
return { '', ARG.data }
