--[[
lib/layout: rejects a caller whose shard count differs from the namespace's.

A client reads the shard count when it connects. If Redis is later emptied, another client may store
a different count, and the first client would then put tasks on shards that no worker reads. This
is the guard of scripts that accept work, of heartbeats, and of scripts whose stored data
depends on the shard count.

The client passes its shard count in KEYS[2], appended to the key prefix KEYS[1]. No key with that
name exists. After a NOLAYOUT error, the client verifies or restores the count on shard 0
(engine/hello), copies it to this shard (engine/copy_layout), and retries the call.
]]
--- @import use_reserve_if_asked from lib/reserve

-- Returns an error reply, or nil and the namespace's mode of durability.
local function layout_error()
  use_reserve_if_asked()
  if not KEYS[2] then return nil end
  -- Also read `durability`, which saves durability/lib/require_replica a command.
  local settings = redis.call('HMGET', KEYS[1] .. 'meta', 'shards', 'durability')
  if KEYS[2] == KEYS[1] .. (settings[1] or '') then return nil, settings[2] end
  return redis.error_reply('NOLAYOUT this shard does not have the number of shards of the caller')
end

return { layout_error = layout_error }
