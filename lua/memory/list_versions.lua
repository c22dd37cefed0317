--[[
memory/list_versions: lists the versions of the memory entries whose content is in Redis.
Call it only on shard 0.

KEYS[1]  root        prefix of every key of the shard

ARGV[1]  after       the last ID of the previous page, or '' for the first page

Returns  {ids, versions} for up to 1,000 entries in order of ID. Both lists are empty after the last
         page. A version is '' if the entry's state is missing; see memory/lib/memory.
]]
local PAGE = 1000
local root = KEYS[1] .. 'memory:'
local from = ARG.after == '' and '-' or '(' .. ARG.after
local ids = redis.call('ZRANGEBYLEX', root .. 'indexed', from, '+', 'LIMIT', 0, PAGE)
if #ids == 0 then return { {}, {} } end
local versions = redis.call('HMGET', root .. 'known', unpack(ids))
for at = 1, #ids do
  versions[at] = string.match(versions[at] or '', '^[^ ]*')
end
return { ids, versions }
