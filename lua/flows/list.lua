--[[
flows/list: returns the flows of the shard, newest first, one page per call.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  offset    the number of flows to skip
ARGV[2]  limit     the maximum number of flows to read, from 1 to 500

Returns  {looked_at, id, fields, id, fields, ...}, with an ID and fields for each flow. `fields` is
         {field, value, ...}; see flows/lib/flow_counters.
         looked_at  how many flow IDs were read, or 0 after the last page. The count includes
                    deleted flows, which the rest of the reply omits
]]
--- @import flow_fields_of from flows/lib/flow_counters

local first = tonumber(ARG.offset)
local ids = redis.call('ZREVRANGE', KEYS[1] .. 'flows', first, first + tonumber(ARG.limit) - 1)
local reply = { #ids }
for _, id in ipairs(ids) do
  local fields = flow_fields_of(id)
  if #fields > 0 then
    reply[#reply + 1] = id
    reply[#reply + 1] = fields
  end
end
return reply
