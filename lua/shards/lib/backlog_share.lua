--[[
shards/lib/backlog_share: stores how much of a queue's capacity this shard may use.

See shards/backlog_share for how the capacity is divided.
]]
-- Returns this shard's share of a queue's capacity, in tasks and bytes. Returns nil if the capacity
-- is not divided, as with a single shard.
local function get_share(name)
  local text = redis.call('HGET', KEYS[1] .. 'queue:' .. name, 'share')
  if not text then return nil end
  local version, tasks, bytes, locked_until = string.match(text, '^(%d+) (%d+) (%d+) (%d+)$')
  -- Treat a malformed value or an implausibly large version as a share of zero.
  if not version or #version > 14 then
    return { version = 0, tasks = 0, bytes = 0, locked_until = 0 }
  end
  return {
    version = version + 0,
    tasks = tasks + 0,
    bytes = bytes + 0,
    locked_until = locked_until + 0,
  }
end

local function set_share(name, ...)
  local text = string.format('%.0f %.0f %.0f %.0f', ...)
  redis.call('HSET', KEYS[1] .. 'queue:' .. name, 'share', text)
end

return { get_share = get_share, set_share = set_share }
