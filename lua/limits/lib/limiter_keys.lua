--[[
limits/lib/limiter_keys: names and reads the keys that limits/lib/limit_state lists.
]]
local function key(kind, limiter)
  return KEYS[1] .. kind .. limiter
end

-- Runs a command and returns its reply, or nil if the reply is null or an error such as
-- WRONGTYPE.
local function read_or_nil(...)
  local answer = redis.pcall(...)
  if type(answer) == 'table' and answer.err then return nil end
  return answer or nil
end

-- Returns the first member of a ZSET of waiting tasks or steps, and that member's score. Returns
-- nil if the ZSET is empty.
local function first_with_rank(zset_key)
  local member, rank = unpack(read_or_nil('ZRANGE', zset_key, '0', '0', 'WITHSCORES') or {})
  return member, rank and tonumber(rank)
end

return { key = key, read_or_nil = read_or_nil, first_with_rank = first_with_rank }
