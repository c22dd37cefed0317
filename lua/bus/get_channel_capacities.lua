--[[
bus/get_channel_capacities: returns the size limits that have been configured for channels.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  cursor    "" for the first call, then the cursor that the previous call returned. Repeat
                   until the returned cursor is "".

Returns  {cursor, {name, capacity, ...}}. Each name is a channel or a pattern, and each capacity has
         the form "<maximum entries> <maximum bytes>".
]]
local cursor = ARG.cursor == '' and '0' or ARG.cursor
local page = redis.call('HSCAN', KEYS[1] .. 'bus:capacities', cursor, 'COUNT', 500)
return { page[1] == '0' and '' or page[1], page[2] }
