--[[
memory/forget: removes an entry from Redis, and leaves a tombstone for the cold store; shard 0 only.

Entries that were merged with it say the same, and go too.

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
  found = memory.live(id) and 1 or 0
  for _, each in ipairs(memory.merged(id)) do
    local state = memory.live(each)
    memory.delete(each)
    if not state or state.tier ~= 'hot' then
      local version = math.max(now_us, state and state.version + 1 or 0, memory.forgotten(each))
      redis.call('ZADD', memory.root .. 'forgotten', memory.whole(version), each)
    end
  end
  memory.keep_result(nonce, found)
end
return { found, memory.whole(memory.forgotten(id)) }
