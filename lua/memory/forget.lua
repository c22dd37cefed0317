--[[
memory/forget: removes an entry from Redis, and leaves a tombstone for the cold store; shard 0 only.

KEYS[1]  root        prefix of every key of the shard

ARGV[1]  nonce       of this call
ARGV[2]  id          of the entry

Returns  {found, version}
         found       1 if Redis knew the entry, else 0
         version     copies up to this one are forgotten; 0 if there can be none
]]
--- @include lib/clock
--- @include lib/memory
local nonce, id = ARGV[1], ARGV[2]
local found = memory.earlier_result(nonce)
if not found then
  local state = memory.live(id)
  found = state and 1 or 0
  memory.delete(id)
  if not state or state.tier ~= 'hot' then
    local version = math.max(now_us, state and state.version + 1 or 0, memory.forgotten(id))
    redis.call('ZADD', memory.root .. 'forgotten', memory.whole(version), id)
  end
  memory.keep_result(nonce, found)
end
return { found, memory.whole(memory.forgotten(id)) }
