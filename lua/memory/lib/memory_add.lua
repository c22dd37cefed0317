--[[
memory/lib/memory_add: stores one entry, for memory/add and the scripts that take its arguments.

In these functions, `addition` is a table of memory/add's arguments, keyed by name. `state` is an
entry's metadata, as described in memory/lib/memory.
]]
--- @import now, now_us from lib/clock
--- @import memory/lib/memory as memory

-- stylua: ignore
local ADDITION_FIELDS = {
  'nonce', 'id', 'body', 'namespace', 'scope', 'type', 'importance', 'tags', 'ttl_ms',
  'supersedes', 'tier_max', 'bytes_max', 'tags_max', 'former_id',
}

-- Reads the arguments of memory/add, starting at arguments[first], into a table keyed by name.
local function read_addition(arguments, first)
  local addition = {}
  for i, name in ipairs(ADDITION_FIELDS) do
    addition[name] = arguments[first + i - 1]
  end
  return addition
end

-- Returns an entry's metadata. If the entry was superseded by a newer one that has since expired or
-- been lost, first removes that newer entry, so that it no longer hides this one.
local function without_lost_successors(id)
  local state = memory.live(id)
  for _ = 1, 10 do
    if not state or state.superseded_by == '' or memory.live(state.superseded_by) then break end
    memory.retire(state.superseded_by)
    state = memory.live(id)
  end
  return state
end

-- Removes expired entries. Returns the states of the added entry and of the entry it supersedes.
local function load_states(addition)
  local id = addition.id
  memory.expire(10)
  local is_leftover = not memory.live(id) and redis.call('HEXISTS', memory.root .. 'known', id) == 1
  if is_leftover and not memory.retire(id) then memory.delete(id) end
  if addition.supersedes == '' then return without_lost_successors(id), nil end
  without_lost_successors(addition.supersedes)
  local state = without_lost_successors(id)
  return state, memory.live(addition.supersedes)
end

-- Returns the error reply if the entry cannot supersede `old`, or else nil.
local function supersede_refusal(addition, old)
  if addition.supersedes == '' then return nil end
  if not old then return { 'missing' } end
  if old.superseded_by == '' or old.superseded_by == addition.id then return nil end
  return { 'superseded', old.superseded_by }
end

local function new_state(addition)
  -- If this entry was forgotten earlier, give it a creation time later than its tombstone.
  -- Otherwise the new entry would count as forgotten too.
  local created_us = math.max(now_us, memory.forgotten(addition.id) + 1)
  return {
    version = created_us - 1,
    created_us = created_us,
    count = 0,
    uses = 0,
    expires_ms = now,
    bytes = 0,
    importance = addition.importance,
    namespace = addition.namespace,
    scope = addition.scope,
    type = addition.type,
    superseded_by = '',
    tags = '',
  }
end

-- Prepares `state` for an entry that supersedes itself, which is how an entry is edited in place.
-- The new importance, tags and expiry then replace the old values instead of being merged with
-- them. The edit does not increase the entry's `count`.
local function reset_in_place(state, addition)
  local KEEP_IMPORTANCE = '-1'
  local KEEP_TAGS = ','
  if addition.importance ~= KEEP_IMPORTANCE then state.importance = addition.importance end
  if addition.tags ~= KEEP_TAGS then state.tags = '' end
  state.count = state.count - 1
  state.expires_ms = math.min(state.expires_ms, now)
end

local function merged_tags(state, addition)
  local tags, seen = {}, {}
  for tag in string.gmatch(state.tags .. ',' .. addition.tags, '[^,]+') do
    if not seen[tag] then
      seen[tag] = true
      tags[#tags + 1] = tag
    end
  end
  return tags
end

-- Returns how much of each limit a new entry may fill. The last tenth is closed to a tenant that
-- holds more than a tenth of the memory, so that one tenant cannot lock the others out.
local function allowed_share(scope)
  local tenant = memory.tenant_field(scope)
  return tenant and memory.total(tenant) > memory.total('size') / 10 and 0.9 or 1
end

-- Returns the error reply if these tags, tier and size would exceed a limit, or else nil.
local function limit_refusal(addition, state, tags, tier, bytes, has_body)
  if #tags > tonumber(addition.tags_max) then return { 'tags' } end
  local share = allowed_share(addition.scope)
  if tier ~= state.tier then
    local too_many = redis.call('ZCARD', memory.root .. tier) >= share * addition.tier_max
    local own_bytes = state.counted and state.counted.bytes or 0
    local too_large = memory.total('bytes') - own_bytes + bytes > share * addition.bytes_max
    if too_many or too_large then return { 'full', tier } end
  end
  local grows = not has_body or #table.concat(tags, ',') > #state.tags
  if grows and not memory.fits(#addition.body + (1 - share) * memory.limit(), 1) then
    return { 'maxmemory', memory.limit(), tier }
  end
  return nil
end

-- Stores the body in the hot or warm tier, and updates `state`. Returns an error reply, or nil.
local function store_in_tier(addition, state, ttl_ms, stored_body, vector)
  local root = memory.root
  local id = addition.id
  local key = root .. 'entry:' .. id
  local has_body = stored_body ~= ''
  local tags = merged_tags(state, addition)
  local expires = ttl_ms > 0 and state.expires_ms > 0 -- A permanent entry never gains a TTL.
  local tier = expires and 'hot' or 'warm'
  local bytes = has_body and #stored_body + #vector or #addition.body
  local refusal = limit_refusal(addition, state, tags, tier, bytes, has_body)
  if refusal then return refusal end
  if not has_body then
    redis.call('UNLINK', key)
    redis.call('HSET', key, 'body', addition.body)
  end
  if expires then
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
  state.tier = tier
  state.bytes = bytes
  state.tags = table.concat(tags, ',')
  return nil
end

local function added_reply(addition, new, state, stored_body)
  return {
    'ok',
    new,
    state and memory.encode(state) or '',
    stored_body ~= addition.body and stored_body or '',
    redis.call('ZCARD', memory.root .. 'warm'),
    memory.total('bytes'),
    memory.used(),
    memory.limit(),
  }
end

-- Stores an entry. Returns what memory/add returns.
local function add_entry(addition)
  local id = addition.id
  local old_id = addition.supersedes
  local _, _, stored_body, vector = unpack(memory.row(id))
  local earlier = memory.earlier_result(addition.nonce)
  if earlier then return added_reply(addition, earlier, memory.live(id), stored_body) end

  -- Make a harmless write that fails if Redis is out of memory. Redis checks its memory limit only
  -- on a script's first write, so starting with a deletion would bypass the limit.
  redis.call('HSETNX', memory.root .. 'totals', 'bytes', 0)
  local state, old = load_states(addition)
  if not state and memory.live(addition.former_id) then return { 'former' } end
  local refusal = supersede_refusal(addition, old)
  if refusal then return refusal end
  local ttl_ms = tonumber(addition.ttl_ms)
  if ttl_ms < 0 then ttl_ms = math.max(0, old.expires_ms - now) end
  if old_id == id then reset_in_place(state, addition) end
  local new = state and 0 or 1
  state = state or new_state(addition)
  refusal = store_in_tier(addition, state, ttl_ms, stored_body, vector)
  if refusal then return refusal end

  if tonumber(addition.importance) > tonumber(state.importance) then
    state.importance = addition.importance
  end
  state.count = state.count + 1
  state.used_ms = now
  if old and old.superseded_by == '' and old_id ~= id then
    old.superseded_by = id
    state.superseded_by = ''
    memory.update(old_id, old)
    memory.review(old_id, old)
  end
  memory.update(id, state)
  memory.keep_result(addition.nonce, new)
  return added_reply(addition, new, state, stored_body)
end

return { ADDITION_FIELDS = ADDITION_FIELDS, read_addition = read_addition, add_entry = add_entry }
