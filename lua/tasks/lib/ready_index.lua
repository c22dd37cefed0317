--[[
tasks/lib/ready_index: updates a queue's index of ready lists after a list has changed.

Claims update the index themselves. See tasks/lib/ready_lists for the keys.
]]
--- @import rank_list from tasks/lib/ready_lists
--- @import load_record from tasks/lib/record
--- @import tasks/lib/tenant_fairness as fairness

-- Updates a ready list's score in the queue's index, based on its first entry. Returns a true value
-- if the list is not empty.
local function update_ready_index(queue, list)
  if string.sub(list, -1) == '~' then
    fairness.update_index(queue, list)
    return redis.call('EXISTS', KEYS[1] .. 'fair:' .. queue .. ':' .. list) == 1
  end
  local first = redis.call('LINDEX', KEYS[1] .. 'ready:' .. queue .. ':' .. list, 0)
  rank_list(queue, list, first)
  return first
end

-- Removes an empty ready list from the queue's index. For a tenant's list, removes the tenant from
-- the rotation; see tasks/lib/tenant_fairness.
local function remove_from_ready_index(queue, list)
  local cut = string.find(list, '~', 1, true)
  if not cut then return redis.call('ZREM', KEYS[1] .. 'ready-index:' .. queue, list) end
  local fair_list = string.sub(list, 1, cut)
  redis.call('ZREM', KEYS[1] .. 'fair:' .. queue .. ':' .. fair_list, string.sub(list, cut + 1))
  return fairness.update_index(queue, fair_list)
end

-- Removes the outdated entries at the head of a ready list, which may have no worker to do that.
-- Returns how many it has removed.
local function trim_ready_list(queue, list, most)
  local key = KEYS[1] .. 'ready:' .. queue .. ':' .. list
  local outdated = 0
  while outdated < most do
    local entry = redis.call('LINDEX', key, 0)
    local task = entry and load_record(string.sub(entry, 1, LENGTH.ID))
    if not entry or task and task.state == STATE.READY and task.queue == queue then break end
    redis.call('LPOP', key)
    outdated = outdated + 1
  end
  if outdated > 0 and redis.call('EXISTS', key) == 0 then remove_from_ready_index(queue, list) end
  return outdated
end

return {
  update_ready_index = update_ready_index,
  remove_from_ready_index = remove_from_ready_index,
  trim_ready_list = trim_ready_list,
}
