--[[
flows/delete: deletes a flow that has ended or was never started, one page of tasks per call.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  flow      the flow ID
ARGV[2]  limit     how many tasks to delete, 1 to 1000

Returns  {"more"}   the call should be repeated
         {"done"}   the flow is gone, or never existed
         {"state", state}  the flow is running: nothing was changed
]]
--- @once
--- @import purge_blobs from blobs/lib/purge
--- @import delete_flow_page from flows/lib/delete_flow

-- Start with a write that changes nothing, so that deleting works even at maxmemory. Once a script
-- has made one write, Redis allows all its later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')
local answer = delete_flow_page(ARG.flow, tonumber(ARG.limit), purge_blobs)
if answer == 'more' or answer == 'done' then return { answer } end
return { 'state', answer }
