--[[
memory/lib/memory_add: stores one entry; it is the end of a script or function. Needs memory/lib/memory.

It takes the ARGV of memory/add, which may be the parameter of a function, and returns what that script returns.
]]
local root, nonce, id, body, old_id = memory.root, ARGV[1], ARGV[2], ARGV[3], ARGV[10]
local key, ttl_ms = root .. 'entry:' .. id, tonumber(ARGV[9])
local state, stored, vector = memory.live(id), unpack(memory.row(id), 3, 4)

local function reply(new)
  local held =
    { redis.call('ZCARD', root .. 'warm'), memory.total('bytes'), memory.used(), memory.limit() }
  return {
    'ok',
    new,
    state and memory.encode(state) or '',
    stored ~= body and stored or '',
    unpack(held),
  }
end

local earlier = memory.earlier_result(nonce)
if earlier then return reply(earlier) end

-- A full Redis refuses only the first write of a script, so that one must need memory.
redis.call('HSETNX', root .. 'totals', 'bytes', 0)
memory.expire(10)

-- Returns the state of an entry, after removing successors that have expired or that Redis has lost.
local function settled(each)
  local found = memory.live(each)
  for _ = 1, 10 do
    if not found or found.superseded_by == '' or memory.live(found.superseded_by) then break end
    memory.retire(found.superseded_by)
    found = memory.live(each)
  end
  return found
end

if not state and redis.call('HEXISTS', root .. 'known', id) == 1 and not memory.retire(id) then
  memory.delete(id)
end
if old_id ~= '' then settled(old_id) end
state = settled(id)
local old = old_id ~= '' and memory.live(old_id)
if old_id ~= '' and not old then return { 'missing' } end
if old and old.superseded_by ~= '' and old.superseded_by ~= id then
  return { 'superseded', old.superseded_by }
end
if ttl_ms < 0 then ttl_ms = math.max(0, old.expires_ms - now) end

-- An entry that supersedes itself is changed in place. That counts as no add.
if old_id == id then
  if ARGV[7] ~= '-1' then state.importance = ARGV[7] end
  if ARGV[8] ~= ',' then state.tags = '' end
  state.count, state.expires_ms = state.count - 1, math.min(state.expires_ms, now)
end

local new = state and 0 or 1
if not state then
  local created_us = math.max(now_us, memory.forgotten(id) + 1)
  state = {
    version = created_us - 1,
    created_us = created_us,
    count = 0,
    uses = 0,
    expires_ms = now,
    bytes = 0,
    importance = ARGV[7],
    namespace = ARGV[4],
    scope = ARGV[5],
    type = ARGV[6],
    superseded_by = '',
    tags = '',
  }
end

local function all_tags(entry)
  local tags, seen = {}, {}
  for tag in string.gmatch(entry.tags .. ',' .. ARGV[8], '[^,]+') do
    if not seen[tag] then
      seen[tag], tags[#tags + 1] = true, tag
    end
  end
  return tags
end

if #all_tags(state) > tonumber(ARGV[13]) then return { 'tags' } end

local tier = ttl_ms > 0 and state.expires_ms > 0 and 'hot' or 'warm'
local bytes = stored == '' and #body or #stored + #vector
if tier ~= state.tier then
  local too_many = redis.call('ZCARD', root .. tier) >= tonumber(ARGV[11])
  local others = memory.total('bytes') - (state.counted and state.counted.bytes or 0)
  if too_many or others + bytes > tonumber(ARGV[12]) then return { 'full', tier } end
end
local needs_room = stored == '' or #table.concat(all_tags(state), ',') > #state.tags
if needs_room and not memory.fits(#body, 1) then return { 'maxmemory', memory.limit(), tier } end

if stored == '' then
  redis.call('UNLINK', key)
  redis.call('HSET', key, 'body', body)
end
if tier == 'hot' then
  state.expires_ms = math.max(state.expires_ms, now + ttl_ms)
  redis.call('PEXPIREAT', key, memory.whole(state.expires_ms))
  redis.call('ZADD', root .. 'hot', memory.whole(state.expires_ms), id)
else
  state.expires_ms = 0
  redis.call('PERSIST', key)
  redis.call('ZREM', root .. 'hot', id)
  redis.call('ZADD', root .. 'warm', memory.whole(now_us), id)
end
redis.call('ZADD', root .. 'indexed', 0, id)
state.tier, state.bytes = tier, bytes
if tonumber(ARGV[7]) > tonumber(state.importance) then state.importance = ARGV[7] end
state.tags, state.count, state.used_ms = table.concat(all_tags(state), ','), state.count + 1, now
if old and old.superseded_by == '' and old_id ~= id then
  old.superseded_by, state.superseded_by = id, ''
  memory.update(old_id, old)
  memory.review(old_id, old)
end
memory.update(id, state)
memory.keep_result(nonce, new)
return reply(new)
