--[[
memory/list_versions: returns a page of the entries whose text is in Redis, in the order of their ids; shard 0 only.

KEYS[1]  root        prefix of every key of the shard

ARGV[1]  after       the last id of the page before, or ''

Returns  {{id, version}, ...}; none after the last page
]]
local PAGE = 500
local root, rows = KEYS[1] .. 'memory:', {}
local from = ARGV[1] == '' and '-' or '(' .. ARGV[1]
for at, id in ipairs(redis.call('ZRANGEBYLEX', root .. 'indexed', from, '+', 'LIMIT', 0, PAGE)) do
  rows[at] = { id, string.match(redis.call('HGET', root .. 'known', id) or '', '^%d+') or '0' }
end
return rows
