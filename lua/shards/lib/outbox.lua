--[[
shards/lib/outbox: a transactional outbox, by which a script causes changes on other shards.

An entry is stored together with the change that causes it. Workers and supervisors pass it on with
shards/read_outbox and shards/apply_outbox, so it takes effect once and in order, even if one of
those processes dies.

  ZSET outbox:<shard>  the entries for that shard, scored by sequence number. An entry is a JSON
                       array of strings: [number, kind, argument, ...]
  SET outboxes         the shards for which entries are pending
  ZSET outbox-markers  the same shards; idle workers block on this key and pop them
  HASH outbox-numbers  the field "sent" is the last sequence number issued here. Each field <shard>
                       is the last number from that shard that was applied here

A sequence number is max(last + 1, now in microseconds), so it grows even when a failover lost the
last one. A stored number that is decades ahead is corrupt, and is ignored.

coordq/work/tasks/shards/calls.py reads the outbox entries in Python.
]]
--- @import now, now_us from lib/clock

-- Adds an outbox entry. `to` is a shard number, or a task ID, whose characters 10 and 11 encode the
-- shard.
local function send_to_shard(to, ...)
  local shard = type(to) == 'number' and to or tonumber(string.sub(to, 10, 11), 32)
  if not shard then return end -- Ignore a malformed task ID, which names no shard.
  shard = string.format('%d', shard)
  local last = tonumber(redis.call('HGET', KEYS[1] .. 'outbox-numbers', 'sent') or 0) or 0
  local is_ahead_but_valid = last >= now_us and last < 2 * now_us
  local number = string.format('%.0f', is_ahead_but_valid and last + 1 or now_us)
  redis.call('HSET', KEYS[1] .. 'outbox-numbers', 'sent', number)
  redis.call('ZADD', KEYS[1] .. 'outbox:' .. shard, number, cjson.encode({ number, ... }))
  if redis.call('SADD', KEYS[1] .. 'outboxes', shard) == 1 then
    redis.call('ZADD', KEYS[1] .. 'outbox-markers', now, shard)
  end
end

local function is_on_other_shard(id)
  local shard = tonumber(string.sub(id, 10, 11), 32)
  return shard ~= nil and shard ~= tonumber(string.match(KEYS[1], '(%d+)}:$'))
end

local function send_to_other_shards(...)
  local own_shard = tonumber(string.match(KEYS[1], '(%d+)}:$'))
  local shards = tonumber(redis.call('HGET', KEYS[1] .. 'meta', 'shards') or '') or 1
  for shard = 0, shards - 1 do
    if shard ~= own_shard then send_to_shard(shard, ...) end
  end
end

return {
  send_to_shard = send_to_shard,
  send_to_other_shards = send_to_other_shards,
  is_on_other_shard = is_on_other_shard,
}
