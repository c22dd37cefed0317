--[[
memory/list_states: lists the memory entries whose content is in Redis, in order of ID.
Call it only on shard 0.

KEYS[1]  root        prefix of every key of the shard

ARGV[1]  after       the last ID of the previous page, or '' for the first page

Returns  up to 250 rows {id, state, bytes}, or an empty list after the last page. `state` is the
         entry's metadata (see memory/lib/memory), and `bytes` is the size of its body and vector.
]]
local PAGE = 250
local root = KEYS[1] .. 'memory:'
local rows = {}
local from = ARG.after == '' and '-' or '(' .. ARG.after
for at, id in ipairs(redis.call('ZRANGEBYLEX', root .. 'indexed', from, '+', 'LIMIT', 0, PAGE)) do
  local key = root .. 'entry:' .. id
  local bytes = redis.pcall('HSTRLEN', key, 'body')
  if type(bytes) == 'number' then bytes = bytes + redis.call('HSTRLEN', key, 'vector') end
  rows[at] =
    { id, redis.call('HGET', root .. 'known', id) or '', type(bytes) == 'number' and bytes or 0 }
end
return rows
