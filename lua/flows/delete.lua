--[[
flows/delete: deletes a flow that has ended or was never started, a page of its tasks a call.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  flow      its id
ARGV[2]  limit     how many tasks to delete, 1 to 1000

Returns  {"more"}   the call should be repeated
         {"done"}   nothing of it is left; also when there was nothing
         {"state", state}  it is running: nothing was changed
]]
--- @once
--- @include flows/lib/delete_flow
--- @include blobs/lib/purge
-- A full Redis allows this first write, and then all others: a full Redis must be able to shrink.
redis.call('PERSIST', KEYS[1] .. 'lease')
local answer = delete_flow_page(ARG.flow, tonumber(ARG.limit), purge_blobs)
if answer == 'more' or answer == 'done' then return { answer } end
return { 'state', answer }
