--[[
tasks/lib/served_lists: finds the ready lists whose tasks the caller of a claim can run.

`queues` and `served` are the arguments of tasks/claim. See tasks/lib/ready_lists for the keys.
]]
--- @import get_queue_settings from tasks/lib/queue
--- @import serves, wake_workers from tasks/lib/ready_lists

local served_routes = nil -- The `served` argument of tasks/claim as a set, built on first use.
local served_count = 0
local searched = {} -- Caches the last result of search_index for each queue.

-- Searches a queue's large index for the ready lists whose tasks the caller can run. Returns those
-- lists in claim order, and the number of lookups made.
--
-- It either reads the whole index or looks up each list that the caller could serve, whichever is
-- cheaper. So the cost does not grow with the number of task names that only other workers run.
local function search_index(key, served)
  local LISTS_PER_ROUTE = 8
  local matching = {}
  local ranks = {}
  local size = redis.call('ZCARD', key)
  if not served_routes then
    served_routes = {}
    for route in string.gmatch(served, '[^ ]+') do
      served_routes[route] = true
      served_count = served_count + 1
    end
  end
  if size <= LISTS_PER_ROUTE * served_count then
    for _, list in ipairs(redis.call('ZRANGE', key, 0, -1)) do
      if served_routes[string.match(list, '^.?([^~]*)')] then matching[#matching + 1] = list end
    end
    return matching, size
  end
  for route in string.gmatch(served, '[^ ]+') do
    local fair = route .. '~'
    local names = {
      '0' .. route,
      '1' .. route,
      '2' .. route,
      '3' .. route,
      '0' .. fair,
      '1' .. fair,
      '2' .. fair,
      '3' .. fair,
    }
    for i, rank in ipairs(redis.call('ZMSCORE', key, unpack(names))) do
      if rank then
        matching[#matching + 1] = names[i]
        ranks[names[i]] = tonumber(rank)
      end
    end
  end
  table.sort(matching, function(a, b)
    return ranks[a] < ranks[b] or ranks[a] == ranks[b] and a < b
  end)
  return matching, LISTS_PER_ROUTE * served_count
end

-- Returns the queue's ready lists whose tasks the caller can run, in claim order, and the number of
-- index lookups made. The search may stop once it has found `enough` lists.
local function served_lists(queue, served, enough)
  local key = KEYS[1] .. 'ready-index:' .. queue
  local matching = {}
  local lists = redis.call('ZRANGE', key, '0', '31')
  for _, list in ipairs(lists) do
    if serves(served, list) then matching[#matching + 1] = list end
    if #matching == enough then return matching, #lists end
  end
  if #lists < 32 then return matching, #lists end
  local all, lookups = search_index(key, served)
  searched[queue] = all
  return all, 2 * lookups
end

-- Wakes another worker for each non-empty ready list that the caller serves, up to 32 lists. The
-- caller may have been the only worker woken for a task, but have no free slot for that task. Each
-- woken worker passes the wake-up on in the same way.
local function wake_others(queues, served)
  local left = 32
  for name in string.gmatch(queues, '[^ ]+') do
    local lists = not get_queue_settings(name).paused
      and (searched[name] or served_lists(name, served, left))
    for _, list in ipairs(lists or {}) do
      wake_workers(name, list, 1, true)
      left = left - 1
      if left == 0 then return end
    end
  end
end

-- Estimates how many ready tasks the caller could claim, from about the first 32 ready lists that
-- it serves.
local function count_ready(queues, served)
  local lists_left = 32
  local count = 0
  for queue in string.gmatch(queues, '[^ ]+') do
    local lists = served_lists(queue, served, lists_left)
    local is_open = #lists > 0 and not get_queue_settings(queue).paused
    for _, list in ipairs(is_open and lists or {}) do
      lists_left = lists_left - 1
      if lists_left == 0 then return count end
      -- A name that ends in "~" stands for several lists, one per tenant. Use the queue's `ready`
      -- counter as an estimate of their total length.
      if string.sub(list, -1) == '~' then
        count = count + (tonumber(redis.call('HGET', KEYS[1] .. 'queue:' .. queue, 'ready')) or 0)
        break
      end
      count = count + redis.call('LLEN', KEYS[1] .. 'ready:' .. queue .. ':' .. list)
    end
    -- Stop after the first queue that needed search_index, because that search is slow.
    if searched[queue] then return count end
  end
  return count
end

return { served_lists = served_lists, wake_others = wake_others, count_ready = count_ready }
