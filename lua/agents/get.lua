--[[
agents/get: returns the registry of agents, or what changed since a revision; shard 0 only.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  since     the revision that the caller has; 0: none
ARGV[2]  live      1: also what the workers report | 0: without
ARGV[3]  cursor    see supervisor/lib/scan_fleet; the revision of the first page counts, so a later call gets what changes meanwhile

Returns  {cursor, now_ms, revision, all, {name, record, ...}, {name, text, ...}, {name, text, ...},
         {name, since_ms, ...}, {worker, info, ...}, {name, totals, ...}}
         all       1: these are all known agents | 0: only those that changed
         record    see agents/lib/agents; false when it was deleted
         the next three are the HASHes stand-ins, external-agents and offline-agents, the latter two false when
                   nothing changed and `live` is 0
         info      of each known worker, as in tasks/heartbeat; false unless asked for
         totals    of registered agents, see agents/add_totals; false when `live` is 0
]]
--- @include lib/clock
--- @include supervisor/lib/scan_fleet
local since, moved_key = tonumber(ARG.since), KEYS[1] .. 'agents:moved'
local revision = tonumber(
  string.sub(string.match(redis.call('GET', KEYS[1] .. 'agents:revision') or '', '^%d*'), 1, 16)
) or 0
local oldest = tonumber(redis.call('ZRANGE', moved_key, 0, 0, 'WITHSCORES')[2] or '0')
local CHANGES_MAX, cursors, records = 200, ARG.cursor ~= '' and cjson.decode(ARG.cursor), {}
local all = since == 0 or since > revision or since < oldest
if not cursors then
  local changed = not all
      and since < revision
      and redis.call('ZRANGEBYSCORE', moved_key, '(' .. ARG.since, '+inf', 'LIMIT', 0, CHANGES_MAX)
    or {}
  all = all or #changed == CHANGES_MAX
  for i, name in ipairs(all and {} or changed) do
    records[2 * i - 1], records[2 * i] = name, redis.call('HGET', KEYS[1] .. 'agents', name)
  end
  local live = ARG.live == '1' and '0' or nil
  local presence = (live or all or since < revision) and '0' or nil
  cursors = {
    agents = all and '0' or nil,
    ['stand-ins'] = '0',
    ['external-agents'] = presence,
    ['offline-agents'] = presence,
    workers = live,
    ['agent-totals'] = live,
  }
end
local cursor, pages = scan_fleet(cursors)
local stored, totals = pages['agent-totals'], pages['agent-totals'] and {}
for i = 1, stored and #stored or 0, 2 do
  if redis.call('HEXISTS', KEYS[1] .. 'agents', stored[i]) == 1 then
    totals[#totals + 1], totals[#totals + 2] = stored[i], stored[i + 1]
  end
end
return {
  cursor,
  now,
  string.format('%d', revision),
  all and 1 or 0,
  pages.agents or records,
  pages['stand-ins'] or false,
  pages['external-agents'] or false,
  pages['offline-agents'] or false,
  pages.infos,
  totals or false,
}
