--[[
agents/get: returns the registry of agents, or what changed since a revision.
Call it only on shard 0.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  since     the revision of the caller's copy, or 0 if it has no copy
ARGV[2]  live      1 to include the workers' heartbeat data, otherwise 0
ARGV[3]  cursor    "" for the first page, then the cursor that the previous call returned. Pass the
                   first page's revision as `since` in the next read, so that changes made while
                   paging are not missed.

Returns  {cursor, now_ms, revision, all, records, stand_ins, external, offline, infos, totals}
         revision   a number that grows with each change of the registry
         all        1 if the reply lists all agents, 0 if it lists only changed agents
         records    {name, record, ...}; the record of a deleted agent is false
         stand_ins  {name, value, ...}: the agents that another agent replaces (HASH stand-ins)
         external   {name, value, ...}: the heartbeats of agents that no worker hosts (HASH
                    external-agents)
         offline    {name, since_ms, ...}: the offline agents, and when each went offline
         infos      {worker, info, ...}: each worker's status, as in tasks/heartbeat
         totals     {name, totals, ...}: each agent's run counts, see agents/add_totals

If `live` is 0, `infos` and `totals` are false. If the registry is also unchanged, `external` and
`offline` are false too. agents/lib/agents describes the records and the hashes.
]]
--- @import now from lib/clock
--- @import scan_fleet from supervisor/lib/scan_fleet

local since = tonumber(ARG.since)
local moved_key = KEYS[1] .. 'agents:moved'
local revision_digits = string.match(redis.call('GET', KEYS[1] .. 'agents:revision') or '', '^%d*')
local revision = tonumber(string.sub(revision_digits, 1, 16)) or 0

-- Returns whether the caller's copy of the registry may contain changes that Redis has since lost,
-- for example in a failover. See engine/check_data_loss.
local function may_have_lost_changes()
  local report = redis.pcall('LINDEX', KEYS[1] .. 'data-losses', -1)
  local until_ms = type(report) == 'string' and string.match(report, '^%d+ (%d+)')
  return until_ms and since <= tonumber(until_ms) * 1000
end

-- Whether ZSET agents:moved still contains every change since the caller's revision.
local function knows_changes()
  if since < revision and may_have_lost_changes() then return false end
  local _, oldest = unpack(redis.call('ZRANGE', moved_key, 0, 0, 'WITHSCORES'))
  return since ~= 0 and since <= revision and since >= tonumber(oldest or '0')
end

-- Returns the agents that changed since the caller's revision, as {name, record, ...}. Returns nil
-- if there are too many for one reply.
local function read_changed()
  local CHANGES_MAX = 200
  if since == revision then return {} end
  local names =
    redis.call('ZRANGEBYSCORE', moved_key, '(' .. ARG.since, '+inf', 'LIMIT', 0, CHANGES_MAX)
  if #names == CHANGES_MAX then return nil end
  local records = {}
  for i, name in ipairs(names) do
    records[2 * i - 1] = name
    records[2 * i] = redis.call('HGET', KEYS[1] .. 'agents', name)
  end
  return records
end

-- Returns a table that maps each key that must be scanned to the initial cursor "0".
local function first_cursors(all)
  local cursors = { ['stand-ins'] = '0' }
  if all then cursors.agents = '0' end
  if ARG.live == '1' or all or since < revision then
    cursors['external-agents'] = '0'
    cursors['offline-agents'] = '0'
  end
  if ARG.live == '1' then
    cursors.workers = '0'
    cursors['agent-totals'] = '0'
  end
  return cursors
end

-- Filters a page of run counts, {name, totals, ...}, so that only registered agents remain.
local function only_registered(page)
  if not page then return false end
  local totals = {}
  for i = 1, #page, 2 do
    if redis.call('HEXISTS', KEYS[1] .. 'agents', page[i]) == 1 then
      totals[#totals + 1] = page[i]
      totals[#totals + 1] = page[i + 1]
    end
  end
  return totals
end

local all = not knows_changes()
local changed, cursors
if ARG.cursor == '' then
  if not all then changed = read_changed() end
  all = changed == nil
  cursors = first_cursors(all)
else
  cursors = cjson.decode(ARG.cursor)
end
local cursor, pages = scan_fleet(cursors)
return {
  cursor,
  now,
  string.format('%d', revision),
  all and 1 or 0,
  pages.agents or changed or {},
  pages['stand-ins'] or false,
  pages['external-agents'] or false,
  pages['offline-agents'] or false,
  pages.infos,
  only_registered(pages['agent-totals']),
}
