--[[
flows/get: returns the state of a flow, and optionally subscribes to its end.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  flow      the flow ID
ARGV[2]  reply_to  the name of a reply list to notify when the flow ends, or "" to only read the
                   state. The caller waits with BLPOP on reply-list:<name>, and receives
                   "<flow ID>\n<JSON with id, name and state>".

Returns  the flow's fields as {field, value, ...} (see flows/lib/flow_counters), or an empty list if
         there is no such flow
]]
--- @import flow_fields_of from flows/lib/flow_counters

local REPLY_LISTS_MAX = 16
local reply_to = ARG.reply_to
local key = KEYS[1] .. 'flow:' .. ARG.flow

local function add_reply_list()
  local state, reply_lists = unpack(redis.call('HMGET', key, 'state', 'reply_to'))
  local is_open = state == 'building' or state == 'running' or state == 'retrying'
  if reply_to == '' or not is_open then return end
  reply_lists = reply_lists or ''
  if string.find(',' .. reply_lists .. ',', ',' .. reply_to .. ',', 1, true) then return end
  local _, separators = string.gsub(reply_lists, ',', ',')
  if separators + 1 >= REPLY_LISTS_MAX then return end
  -- Start with a write that changes nothing, so that waiting for a flow works even at maxmemory.
  -- Once a script has made one write, Redis allows all its later writes.
  redis.call('PERSIST', key)
  local separator = reply_lists == '' and '' or ','
  redis.call('HSET', key, 'reply_to', reply_lists .. separator .. reply_to)
end

add_reply_list()
return flow_fields_of(ARG.flow)
