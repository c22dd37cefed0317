--[[
limits/lib/append_places: adds tasks to the end of an ordered limiter's sequence.

An ordered limiter starts its tasks in the order in which they were enqueued. See
limits/lib/ordered_keys.
]]
--- @import now_us from lib/clock
--- @import add_places from limits/lib/ordered_keys

-- Appends task IDs to the sequence of an ordered limiter. Returns the number of tasks ahead of
-- them.
local function append_places(limiter, ids)
  local key = KEYS[1] .. 'limit-order:' .. limiter
  local last_score = tonumber(redis.pcall('ZRANGE', key, '-1', '-1', 'WITHSCORES')[2] or 0)
  local score = math.max(last_score, now_us)
  local members = {}
  for i, id in ipairs(ids) do
    members[2 * i - 1], members[2 * i] = string.format('%d', score + i), id
  end
  add_places(key, unpack(members))
  return redis.call('ZCARD', key) - #ids
end

return { append_places = append_places }
