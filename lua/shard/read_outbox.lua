--[[
shard/read_outbox: deletes the entries that another shard has applied, and returns the next ones.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  target    the other shard
ARGV[2]  applied   what shard/apply_outbox returned there; 0 to begin

Returns  {entry, ...}  at most 50, see lib/outbox. Call it until there are none: only then a new one wakes a worker
]]
local PAGE, key = 50, KEYS[1] .. 'outbox:' .. ARGV[1]
redis.call('ZREMRANGEBYSCORE', key, '-inf', ARGV[2])
-- what has no number cannot be acknowledged, and would hold up all the others
local page, entries = redis.call('ZRANGE', key, 0, PAGE - 1), {}
for _, text in ipairs(page) do
  if string.find(text, '^%["%d+",') then entries[#entries + 1] = text else redis.call('ZREM', key, text) end
end
if #page == 0 then
  redis.call('SREM', KEYS[1] .. 'outboxes', ARGV[1])
  redis.call('ZREM', KEYS[1] .. 'outbox-markers', ARGV[1])
end
return entries
