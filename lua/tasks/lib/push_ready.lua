--[[
tasks/lib/push_ready: adds tasks to a ready list; see tasks/lib/ready_lists.
]]
--- @import now from lib/clock
--- @import add_markers, rank_list, route_of, wake_workers from tasks/lib/ready_lists
--- @import next_routes_version from tasks/lib/routes
--- @import tasks/lib/tenant_fairness as fairness

-- Registers a route, "<task name>@<requirement>". If it is new, wakes the queue's workers so that
-- they check whether they meet the requirement.
local function register_route(queue, route)
  local member = queue .. ' ' .. route
  if redis.call('ZSCORE', KEYS[1] .. 'routes', member) then return end
  redis.call('ZADD', KEYS[1] .. 'routes', next_routes_version(), member)
  local workers = redis.call('ZCOUNT', KEYS[1] .. 'workers', now - 60000, '+inf')
  if workers > 0 then add_markers(queue, '*', math.min(400, 8 * workers)) end
end

-- Adds entries to a ready list, and updates the index and the routes. Returns whether the list was
-- empty. The caller must wake workers.
local function add_entries(queue, list, entries, at_head)
  local key = KEYS[1] .. 'ready:' .. queue .. ':' .. list
  local length = redis.call(at_head and 'LPUSH' or 'RPUSH', key, unpack(entries))
  local was_empty = length == #entries
  if at_head or was_empty then
    local cut = string.find(list, '~', 1, true)
    if not cut then
      rank_list(queue, list, at_head and entries[#entries] or entries[1])
    elseif was_empty then
      fairness.add_tenant(queue, string.sub(list, 1, cut), string.sub(list, cut + 1))
    else
      fairness.update_tenant(queue, string.sub(list, 1, cut), string.sub(list, cut + 1))
    end
  end
  if was_empty and string.find(route_of(list), '@', 1, true) then
    register_route(queue, route_of(list))
  end
  return was_empty
end

-- Adds entries to a ready list, and wakes workers.
local function push_ready(queue, list, entries, at_head)
  local was_empty = add_entries(queue, list, entries, at_head)
  -- Appending one task to a non-empty list needs no wake-up. The wake-up for the earlier tasks is
  -- still pending, or a worker has received it and is about to claim.
  if at_head or was_empty or #entries > 1 then wake_workers(queue, list, #entries, not at_head) end
end

return { add_entries = add_entries, register_route = register_route, push_ready = push_ready }
