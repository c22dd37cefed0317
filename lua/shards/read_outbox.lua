--[[
shards/read_outbox: deletes the entries that another shard has applied, and returns the next ones.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  target    the number of the shard to which the entries are addressed
ARGV[2]  applied   the sequence number that shards/apply_outbox returned, or 0 in the first call

Returns  a list of up to 50 outbox entries, in the format of shards/lib/outbox

Repeat the call until the reply is empty. Until a call has found the outbox empty, new entries wake
no worker. If the caller stopped early, those entries would be left waiting.
]]
local key = KEYS[1] .. 'outbox:' .. ARG.target
redis.call('ZREMRANGEBYSCORE', key, '-inf', ARG.applied)
-- Read a page, and drop corrupt entries, whose sequence number differs from their ZSET score. A
-- wrong number could block the other entries, or make them look as if they were already applied.
local page = redis.call('ZRANGE', key, 0, TASKS.OUTBOX_PAGE - 1, 'WITHSCORES')
local entries = {}
for at = 1, #page, 2 do
  local is_valid = tonumber(string.match(page[at], '^%["(%d+)",') or '') == tonumber(page[at + 1])
  if is_valid then
    entries[#entries + 1] = page[at]
  else
    redis.call('ZREM', key, page[at])
  end
end
if #page == 0 then
  redis.call('SREM', KEYS[1] .. 'outboxes', ARG.target)
  redis.call('ZREM', KEYS[1] .. 'outbox-markers', ARG.target)
end
return entries
