--[[
tasks/lib/ready_index: updates the index of ready lists after anything but a claim.
]]
--- @include tasks/lib/ready_lists
--- @include tasks/lib/tenant_fairness
-- Ranks a list by its first entry. Returns whether it holds tasks.
local function update_ready_index(queue, list)
  if string.sub(list, -1) == '~' then
    get_fairness().update_index(queue, list)
    return redis.call('EXISTS', KEYS[1] .. 'fair:' .. queue .. ':' .. list) == 1
  end
  local first = redis.call('LINDEX', KEYS[1] .. 'ready:' .. queue .. ':' .. list, 0)
  rank_list(queue, list, first)
  return first
end

-- Removes an empty list from the index, or from the shared list of its tenants.
local function remove_from_ready_index(queue, list)
  local cut = string.find(list, '~', 1, true)
  if not cut then return redis.call('ZREM', KEYS[1] .. 'ready-index:' .. queue, list) end
  local fair_list = string.sub(list, 1, cut)
  redis.call('ZREM', KEYS[1] .. 'fair:' .. queue .. ':' .. fair_list, string.sub(list, cut + 1))
  return get_fairness().update_index(queue, fair_list)
end
