--[[
tasks/cleanup: deletes old dead letters, events, index entries and routes, one page per call.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's epoch, or "" if the caller is not the leader
ARGV[2]  dead_ms   dead letters older than this are deleted. Pass 0 to keep them all
ARGV[3]  events_ms events older than this are deleted. Pass 0 to keep them all
ARGV[4]  cursor    "" for the first page, and then the cursor from the previous reply
ARGV[5]  limit     the maximum number of dead letters to delete, 1 to 1000

Returns  {dead, events, lists, cursor}
         dead      how many dead letters were deleted, or marked for deletion once no task needs
                   them. If this equals `limit`, there may be more
         events    how many entries were deleted from the event stream
         lists     how many empty ready lists were removed from the index
         cursor    the cursor for the next call, or "" after the last page
]]
--- @import now from lib/clock
--- @import stale_epoch_error from lib/epoch
--- @import read_cursor, scan_members from lib/pages
--- @import set_work_left, spend_work from lib/work
--- @import flush_changes from tasks/lib/finalize_task
--- @import tasks/lib/retention as retention
--- @import next_routes_version from tasks/lib/routes

local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
local limit = tonumber(ARG.limit)
-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', KEYS[1] .. 'lease')

local function delete_old_dead_letters(age_ms)
  if age_ms == 0 then return 0 end
  local before = string.format('%.0f', now - age_ms)
  local ids = redis.call('ZRANGEBYSCORE', KEYS[1] .. 'dead', '-inf', before, 'LIMIT', 0, limit)
  for _, id in ipairs(ids) do
    retention.delete(id)
  end
  flush_changes()
  return #ids
end

local function delete_old_events(age_ms)
  if age_ms == 0 then return 0 end
  return redis.call('XTRIM', KEYS[1] .. 'events', 'MINID', string.format('%.0f', now - age_ms))
end

local function remove_empty_lists(state)
  local removed = 0
  local stopped = scan_members('SSCAN', KEYS[1] .. 'queues', state, function(name, lists)
    return scan_members('ZSCAN', KEYS[1] .. 'ready-index:' .. name, lists, function(list)
      local ready_key = KEYS[1] .. 'ready:' .. name .. ':' .. list
      local tenants_key = KEYS[1] .. 'fair:' .. name .. ':' .. list
      if redis.call('EXISTS', ready_key, tenants_key) == 0 then
        removed = removed + redis.call('ZREM', KEYS[1] .. 'ready-index:' .. name, list)
      end
    end)
  end)
  return removed, stopped
end

-- Removes a member of ZSET routes if it has no ready list. Its next ready task adds it again.
local function remove_unused_route(member)
  -- Adding a route wakes all workers of the queue. Keep each for an hour, so that this stays rare
  -- for a name that is still in use.
  local KEPT_MS = 3600000
  local version = tonumber(redis.call('ZSCORE', KEYS[1] .. 'routes', member))
  if not version or version / 1000 > now - KEPT_MS then return end
  local queue, route = string.match(member, '^([^ ]*) ?(.*)$')
  for priority = 0, 3 do
    local list = queue .. ':' .. priority .. route
    local tenants_key = KEYS[1] .. 'fair:' .. list .. '~'
    if redis.call('EXISTS', KEYS[1] .. 'ready:' .. list, tenants_key) > 0 then return end
  end
  redis.call('ZREM', KEYS[1] .. 'routes', member)
  redis.call('UNLINK', KEYS[1] .. 'marker:' .. queue .. ':' .. route)
  next_routes_version()
  spend_work(WORK.PER_TRANSITION)
end

local dead = delete_old_dead_letters(tonumber(ARG.dead_ms))
local events = delete_old_events(tonumber(ARG.events_ms))
-- Reset the work budget, so that deleting dead letters cannot starve the scan.
set_work_left(WORK.PER_CALL)
local state = read_cursor(ARG.cursor)
state.routes = state.routes or {}
local lists, stopped = remove_empty_lists(state)
stopped = stopped or scan_members('ZSCAN', KEYS[1] .. 'routes', state.routes, remove_unused_route)
return { dead, events, lists, stopped and cjson.encode(state) or '' }
