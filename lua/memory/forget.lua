--[[
memory/forget: deletes a memory entry and all of its earlier versions.
Call it only on shard 0.

Deleted entries leave tombstones, so that copies in the cold store (the external archive) cannot
bring them back.

An entry with many versions needs several calls with the same nonce. The entry itself is removed
last, so a caller that stops halfway leaves no unreachable versions behind.

KEYS[1]  root        prefix of every key of the shard

ARGV[1]  nonce       a unique ID that makes this call idempotent
ARGV[2]  id          the entry ID

Returns  {found, since_us}
         found       1 if the entry existed, 0 if it did not, or -1 if the caller must call again to
                     finish
         since_us    a time in microseconds before the deletion began. All of its tombstones have a
                     higher score in ZSET memory:forgotten.
]]
--- @import now_us from lib/clock
--- @import memory/lib/memory as memory

local ERASE_MAX = 20
local CALL_AGAIN = -1
local nonce = ARG.nonce
local id = ARG.id
local began_nonce = nonce .. ':began'

local function reply(was_known)
  local times = redis.call('ZMSCORE', memory.root .. 'nonces', began_nonce, nonce)
  return { was_known, memory.whole(tonumber(times[1] or times[2] or now_us) - 1) }
end

local function erase(entry_id)
  local state = memory.live(entry_id)
  memory.delete(entry_id)
  if not state or state.tier ~= 'hot' then
    local version = math.max(now_us, state and state.version + 1 or 0, memory.forgotten(entry_id))
    redis.call('ZADD', memory.root .. 'forgotten', memory.whole(version), entry_id)
  end
end

-- Erases all earlier versions of the entry. Returns false if some are left for another call.
local function erase_earlier()
  local left = ERASE_MAX
  while true do
    local earlier = memory.earlier(id, 1)[1]
    if not earlier then return true end
    local state = memory.read(earlier)
    local is_version = not state or state.superseded_by == id
    if left == 0 or is_version and not memory.relink(earlier, id) then return false end
    memory.unlink(id, earlier)
    if is_version then erase(earlier) end
    left = left - 1
  end
end

local was_known = memory.earlier_result(nonce)
if was_known then return reply(was_known) end
-- An expired entry no longer supersedes its earlier versions. Remove it first, so that those
-- versions are not forgotten along with it.
if memory.read(id) and not memory.live(id) and not memory.retire(id) then
  return reply(CALL_AGAIN)
end
if not erase_earlier() then
  if not memory.earlier_result(began_nonce) then memory.keep_result(began_nonce, 0) end
  return reply(CALL_AGAIN)
end
was_known = memory.live(id) and 1 or 0
erase(id)
memory.keep_result(nonce, was_known)
return reply(was_known)
