--[[
lib/end_read_only: makes a shard writable again.

All ready lists with tasks get new markers, because claims that got nothing have used them up.
]]
--- @include lib/queue
--- @include lib/ready_lists
-- Returns whether it ended the mode. kind: only a mode that `operator`, `leader` or `voters` has set; '' for any.
local function end_read_only(kind)
  local current = redis.call('GET', KEYS[1] .. 'read-only')
  if not current or string.sub(current, 1, #kind) ~= kind then return false end
  redis.call('DEL', KEYS[1] .. 'read-only')
  for _, name in ipairs(redis.call('SMEMBERS', KEYS[1] .. 'queues')) do
    for _, list in ipairs(redis.call('ZRANGE', KEYS[1] .. 'ready-index:' .. name, 0, -1)) do
      local length = redis.call('LLEN', KEYS[1] .. 'ready:' .. name .. ':' .. list)
        + redis.call('ZCARD', KEYS[1] .. 'fair:' .. name .. ':' .. list)
      if length > 0 then wake_workers(name, list, length) end
    end
  end
  return true
end
