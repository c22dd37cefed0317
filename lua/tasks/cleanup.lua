--[[
tasks/cleanup: deletes old dead letters, events and index entries, a page a call.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's; "" for a caller that does not lead
ARGV[2]  dead_ms   dead letters older than this are deleted; 0 = none
ARGV[3]  events_ms events older than this are deleted; 0 = none
ARGV[4]  ended_at  position in the list of ended tasks to continue at, 0 to begin
ARGV[5]  queues_at cursor of the queues to continue at, "" to begin
ARGV[6]  limit     how many dead letters and ended tasks to look at, 1 to 1000

Returns  {dead, events, ended, lists, ended_at, queues_at}
         dead      dead letters deleted, now or when they are no longer needed; if as many as the
                   limit, there may be more
         events    stream entries deleted
         ended     ended tasks removed from the list because their records have expired
         lists     empty ready lists removed from the index
         ended_at, queues_at  for the next call; 0 and "" when the end was reached
]]
--- @include lib/epoch
--- @include tasks/lib/finalize_task
--- @include lib/pages
local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
local limit = tonumber(ARG.limit)
-- This must work on a full Redis, which allows this first write and then all later ones.
redis.call('PERSIST', KEYS[1] .. 'lease')

local function delete_old_dead_letters(age_ms)
  if age_ms == 0 then return 0 end
  local before = string.format('%.0f', now - age_ms)
  local ids = redis.call('ZRANGEBYSCORE', KEYS[1] .. 'dead', '-inf', before, 'LIMIT', 0, limit)
  for _, id in ipairs(ids) do
    get_retention().delete(id)
  end
  flush_changes()
  return #ids
end

local function delete_old_events(age_ms)
  if age_ms == 0 then return 0 end
  return redis.call('XTRIM', KEYS[1] .. 'events', 'MINID', string.format('%.0f', now - age_ms))
end

local function remove_expired_from_ended(at)
  local key = KEYS[1] .. 'ended'
  local removed = 0
  local ids = redis.call('LRANGE', key, at, at + limit - 1)
  for i, id in ipairs(ids) do
    if redis.call('EXISTS', KEYS[1] .. 't:' .. id) == 0 then
      redis.call('LSET', key, at + i - 1, '')
      removed = removed + 1
    end
  end
  if removed > 0 then redis.call('LREM', key, 0, '') end
  return removed, #ids == limit and at + limit - removed or 0
end

local function remove_empty_lists(cursor)
  local state = read_cursor(cursor)
  local removed = 0
  local stopped = scan_members('SSCAN', KEYS[1] .. 'queues', state, function(name, lists)
    return scan_members('ZSCAN', KEYS[1] .. 'ready-index:' .. name, lists, function(list)
      if
        redis.call(
          'EXISTS',
          KEYS[1] .. 'ready:' .. name .. ':' .. list,
          KEYS[1] .. 'fair:' .. name .. ':' .. list
        ) == 0
      then
        removed = removed + redis.call('ZREM', KEYS[1] .. 'ready-index:' .. name, list)
      end
    end)
  end)
  return removed, stopped and cjson.encode(state) or ''
end

local dead = delete_old_dead_letters(tonumber(ARG.dead_ms))
local events = delete_old_events(tonumber(ARG.events_ms))
local ended, ended_at = remove_expired_from_ended(tonumber(ARG.ended_at))
set_work_left(WORK.PER_CALL) -- or deleting dead letters could keep the scan from advancing
local lists, queues_at = remove_empty_lists(ARG.queues_at)
return { dead, events, ended, lists, ended_at, queues_at }
