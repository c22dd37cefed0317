--[[
agents/get: returns the registry of agents, or what changed since a revision; shard 0 only.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  since     the revision that the caller has; 0: none
ARGV[2]  live      1: also what the workers report | 0: without

Returns  {now_ms, revision, all, {name, record, ...}, {name, text, ...}, {name, text, ...},
         {name, since_ms, ...}, {info, ...}, {name, totals, ...}}
         all       1: these are all known agents | 0: only those that changed
         record    see lib/agents; false when it was deleted
         the next three are the HASHes stand-ins, external-agents and offline-agents, the latter two false when
                   nothing changed and `live` is 0
         info      of each known worker, as in tasks/heartbeat; false unless asked for
         totals    of registered agents, see agents/add_totals; false when `live` is 0
]]
--- @include lib/clock
local since, moved_key = tonumber(ARGV[1]), KEYS[1] .. 'agents:moved'
local revision =
  tonumber(string.sub(string.match(redis.call('GET', KEYS[1] .. 'agents:revision') or '', '^%d*'), 1, 16)) or 0
local oldest = tonumber(redis.call('ZRANGE', moved_key, 0, 0, 'WITHSCORES')[2] or '0')
local all = since == 0 or since > revision or since < oldest
local records = {}
if all then
  records = redis.call('HGETALL', KEYS[1] .. 'agents')
elseif since < revision then
  for _, name in ipairs(redis.call('ZRANGEBYSCORE', moved_key, '(' .. ARGV[1], '+inf')) do
    records[#records + 1] = name
    records[#records + 1] = redis.call('HGET', KEYS[1] .. 'agents', name)
  end
end
local external, offline, infos = false, false, false
if ARGV[2] == '1' or all or since < revision then
  external, offline = redis.call('HGETALL', KEYS[1] .. 'external-agents'),
    redis.call('HGETALL', KEYS[1] .. 'offline-agents')
end
if ARGV[2] == '1' then
  infos = {}
  for _, worker in ipairs(redis.call('ZRANGE', KEYS[1] .. 'workers', 0, -1)) do
    infos[#infos + 1] = redis.call('MGET', KEYS[1] .. 'worker:' .. worker)[1] or nil
  end
end
local totals = ARGV[2] == '1' and {}
local registered = totals and redis.call('HKEYS', KEYS[1] .. 'agents') or {}
for first = 1, #registered, 1000 do
  local last = math.min(first + 999, #registered)
  for i, text in ipairs(redis.call('HMGET', KEYS[1] .. 'agent-totals', unpack(registered, first, last))) do
    if text then
      totals[#totals + 1] = registered[first + i - 1]
      totals[#totals + 1] = text
    end
  end
end
return {
  now, string.format('%.0f', revision), all and 1 or 0, records, redis.call('HGETALL', KEYS[1] .. 'stand-ins'),
  external, offline, infos, totals,
}
