--[[
tasks/trim_results: deletes one page of the results that exceed the shard's room for them.

KEYS[1]  root      prefix of every key of the shard

Returns  1 if the caller should call again, otherwise 0

A result is deleted only after its promised time; see tasks/lib/keep_results.
]]
--- @import read_memory_use from lib/memory_use
--- @import work_left from lib/work
--- @import close_results_page from tasks/lib/close_results_page
--- @import drop_kept_results from tasks/lib/drop_kept_results

-- This is less than KEPT_RESULTS.BYTES_MAX, so that new results find room until the next call.
local ROOM_BYTES = 100 * 1024 * 1024
local MAXMEMORY_SHARE = 0.1

local function room_bytes()
  local _, maxmemory = read_memory_use()
  if maxmemory == 0 then return ROOM_BYTES end
  local shards = tonumber(redis.pcall('HGET', KEYS[1] .. 'meta', 'shards')) or 1
  return math.min(ROOM_BYTES, MAXMEMORY_SHARE * maxmemory / shards)
end

-- At maxmemory, Redis allows a script's writes only if the first needs no memory, like PERSIST.
redis.call('PERSIST', KEYS[1] .. 'lease')
close_results_page()
local bytes = tonumber(redis.call('MGET', KEYS[1] .. 'kept-results:bytes')[1])
if bytes then drop_kept_results(bytes - room_bytes()) end
return work_left() <= 0 and 1 or 0
