--[[
memory/lib/memory: reads and changes the entries of the agents' memory.
Its keys exist only on shard 0.

An entry's ID is a digest of the entry. Its *body* is the JSON of its immutable fields, and its
*state* is the FIELDS below, separated by spaces. A state's `bytes` is the size of the body and
vector in Redis. Each entry is in one of three tiers. Hot entries have a TTL, and warm entries have
none. The body of a cold entry has moved to the *cold store*, a database outside Redis, if the fleet
has one.

An entry can supersede another. The newer entry is then the *successor*, and the older entry is its
*earlier version*.

  HASH memory:known        the state of every entry in any tier, by ID
  HASH memory:entry:<id>   `body`, `vector` and `embedder`, until they move to the cold store
  ZSET memory:indexed      the entries whose body is in Redis
  ZSET memory:hot          the hot entries, by expiry time
  ZSET memory:warm         the warm entries, by last use
  ZSET memory:earlier      `<successor> <id>` for each superseded entry, to find earlier versions
  ZSET memory:forgotten    tombstones, scored with the last forgotten version
  STREAM memory:changes    changed IDs without content, so that forgotten data cannot be read here

If you change FIELDS, also change the Python in coordq/coordination/memory: `read_state` in calls.py
parses a state by position, and tiers/calls.py builds a state in the same order.
]]
--- @import now, now_us from lib/clock
--- @import read_info from lib/server_info

local memory = { root = KEYS[1] .. 'memory:' }
local root = memory.root
local NUMBERS = 7 -- This many leading FIELDS are integers.
-- Python depends on the order of these fields; see the header of this file.
local FIELDS = {
  'version',
  'created_us',
  'count',
  'uses',
  'used_ms',
  'expires_ms',
  'bytes',
  'importance',
  'tier',
  'namespace',
  'scope',
  'type',
  'superseded_by',
  'tags',
}
local EXPIRES_AT = 6 -- The position of expires_ms in FIELDS.
local PATTERN = '^'
  .. string.rep('(%d+) ', NUMBERS)
  .. '([%d.e-]+) (%l+) '
  .. string.rep('([^ ]*) ', 4)
  .. '(.*)$'
local CHANGES_MAX = 10000
local NONCES_MAX = 200000
local NONCE_US = 3600 * 1000000
-- Redis's estimated overhead in bytes: for an entry's state, and for one element of a bookkeeping
-- key such as memory:nonces. MEMORY.TEXT_BYTES is that of the key that holds an entry's body.
local STATE_BYTES = 220
local ITEM_BYTES = 110
local MAXMEMORY_SHARE = 0.25
local limit, used
local relinks_left = 50 -- Limits the work that memory.relink does in one script call.

function memory.whole(number)
  return string.format('%.0f', number)
end

-- coordq/coordination/memory/listing.py parses this string by position.
local function group(state)
  return table.concat({ state.namespace, state.scope, state.type, state.tier }, ' ')
end

local function count(key, field, by)
  if by == 0 or not field then return end
  local total = redis.pcall('HINCRBY', root .. key, field, memory.whole(by))
  if type(total) ~= 'number' or total <= 0 then redis.call('HDEL', root .. key, field) end
end

-- Returns a counter from memory:totals. A corrupt value counts as 0, so it cannot block adds.
function memory.total(field)
  local total = tonumber(redis.call('HGET', root .. 'totals', field) or 0) or 0
  return total >= 0 and total < 2 ^ 40 and total or 0
end

-- Returns how many bytes the agents' memory may use in Redis, or 0 if Redis has no maxmemory.
function memory.limit()
  if not limit then
    local maxmemory = string.match(read_info('memory'), '\nmaxmemory:(%d+)')
    limit = math.ceil(MAXMEMORY_SHARE * tonumber(maxmemory or 0))
  end
  return limit
end

-- Estimates how many bytes the agents' memory uses in Redis, or returns 0 if Redis has no
-- maxmemory. The result is cached for this script call.
function memory.used()
  if not used and memory.limit() > 0 then
    local items = redis.call('ZCARD', root .. 'nonces') + redis.call('ZCARD', root .. 'forgotten')
    items = items + redis.call('XLEN', root .. 'changes') + redis.call('HLEN', root .. 'counts')
    used = memory.total('size') + ITEM_BYTES * items
  end
  return used or 0
end

-- Returns whether this many additional bytes and entries stay within memory.limit().
function memory.fits(bytes, entries)
  return memory.limit() == 0
    or memory.used() + bytes + entries * (STATE_BYTES + MEMORY.TEXT_BYTES) <= limit
end

-- Returns how many elements a bookkeeping key such as memory:nonces may hold. This is `most`, or
-- fewer if Redis has little memory.
local function cap(most)
  return memory.limit() == 0 and most or math.min(most, math.max(1000, math.floor(limit / 1000)))
end

-- Returns the ids of up to `most` entries that an entry has superseded directly.
function memory.earlier(id, most)
  -- stylua: ignore
  local ids = redis.call(
    'ZRANGEBYLEX', root .. 'earlier', '[' .. id .. ' ', '(' .. id .. '!', 'LIMIT', 0, most
  )
  for at, link in ipairs(ids) do
    ids[at] = string.sub(link, #id + 2)
  end
  return ids
end

function memory.unlink(successor, id)
  redis.call('ZREM', root .. 'earlier', successor .. ' ' .. id)
end

-- Returns the field of memory:totals that counts the size of a scope's tenant, if it has one.
function memory.tenant_field(scope)
  return string.match(scope, '^tenant:[^/]+')
end

-- Returns what an entry contributes to the counters and indexes:
--   group      the field of memory:counts that counts the entry
--   bytes      the size of its body and vector, or 0 if the entry is cold
--   size       its estimated total size in Redis
--   tenant     the field of memory:totals that counts this size too, if any
--   successor  the ID of the entry that supersedes it, if any
local function counted(state)
  local size = STATE_BYTES + #state.namespace + #state.scope + #state.tags
  if state.bytes > 0 then size = size + MEMORY.TEXT_BYTES + state.bytes end
  local successor = state.superseded_by ~= '' and state.superseded_by or nil
  if successor then size = size + 2 * ITEM_BYTES end
  local bytes = state.tier == 'cold' and 0 or state.bytes
  return {
    group = group(state),
    bytes = bytes,
    size = size,
    tenant = memory.tenant_field(state.scope),
    successor = successor,
  }
end

local function recount(id, old, new)
  if old.successor ~= new.successor then
    if old.successor then memory.unlink(old.successor, id) end
    if new.successor then redis.call('ZADD', root .. 'earlier', 0, new.successor .. ' ' .. id) end
  end
  if old.group ~= new.group then
    count('counts', old.group, -1)
    count('counts', new.group, 1)
  end
  count('totals', 'bytes', (new.bytes or 0) - (old.bytes or 0))
  local growth = (new.size or 0) - (old.size or 0)
  count('totals', 'size', growth)
  count('totals', new.tenant or old.tenant, growth)
end

-- Returns the values of an entry's FIELDS as strings, and its encoded state. Returns nil if there
-- is no state, or it is damaged.
local function read_values(id)
  local encoded = redis.call('HGET', root .. 'known', id) or ''
  local values = { string.match(encoded, PATTERN) }
  if tonumber(values[NUMBERS + 1] or '') then return values, encoded end
end

local function has_expired(expires_ms)
  return expires_ms ~= 0 and expires_ms <= now
end

-- Returns the state of an entry; nil if there is none, or it is damaged.
function memory.read(id)
  local values = read_values(id)
  if not values then return nil end
  local state = {}
  for at, name in ipairs(FIELDS) do
    state[name] = at <= NUMBERS and tonumber(values[at]) or values[at]
  end
  state.counted = counted(state)
  return state
end

-- Like memory.read, but also returns nil if the entry has expired.
function memory.live(id)
  local state = memory.read(id)
  return state and not has_expired(state.expires_ms) and state or nil
end

function memory.encode(state)
  local values = {}
  for at, name in ipairs(FIELDS) do
    values[at] = at <= NUMBERS and memory.whole(state[name]) or state[name]
  end
  return table.concat(values, ' ')
end

-- Stores a state and updates the counters, without changing the version or notifying clients.
function memory.write(id, state)
  redis.call('HSET', root .. 'known', id, memory.encode(state))
  local old = state.counted or {}
  state.counted = counted(state)
  recount(id, old, state.counted)
end

-- Tells clients to read an entry again, through the stream of changes. A failover can lose a
-- change and reuse its stream ID, so each change also has a timestamp that tells the two apart.
function memory.changed(id)
  -- stylua: ignore
  redis.call(
    'XADD', root .. 'changes', 'MAXLEN', '~', cap(CHANGES_MAX), '*',
    id, memory.whole(now_us)
  )
end

-- Stores an entry's state under a new version, and notifies clients. The version is normally the
-- current time, and is also used to rank entries by recency. A `minor` change is housekeeping
-- that must not make the entry look recent, so it only adds 1.
function memory.update(id, state, minor)
  state.version = math.max(minor and 0 or now_us, state.version + 1)
  memory.write(id, state)
  memory.changed(id)
end

local function drop_body(id)
  redis.call('UNLINK', root .. 'entry:' .. id)
  redis.call('ZREM', root .. 'indexed', id)
end

-- Moves an entry from the warm to the cold tier, and deletes its body from Redis. A fleet without
-- a cold store passes `keep_body`, so that the body stays in Redis and in clients' search
-- indexes.
function memory.unload(id, state, keep_body)
  redis.call('ZREM', root .. 'warm', id)
  if not keep_body then drop_body(id) end
  state.tier = 'cold'
  state.bytes = keep_body and state.bytes or 0
  memory.update(id, state, true)
end

-- Tells the leader that a cold (archived) entry was used or superseded, so that the leader can
-- reconsider how the entry is stored. Only the newest 1,000 such IDs are kept.
function memory.review(id, state)
  if state.tier ~= 'cold' then return end
  redis.call('ZADD', root .. 'review', memory.whole(now_us), id)
  redis.call('ZREMRANGEBYRANK', root .. 'review', 0, -MEMORY.REVIEW_MAX - 1)
end

-- Removes an entry from Redis. It leaves no tombstone.
function memory.delete(id)
  local state = memory.read(id)
  drop_body(id) -- A full Redis allows this deletion, and then any later write in the script.
  redis.call('HDEL', root .. 'known', id)
  redis.call('ZREM', root .. 'review', id)
  redis.call('ZREM', root .. 'hot', id)
  redis.call('ZREM', root .. 'warm', id)
  if state then recount(id, state.counted, {}) end
  memory.changed(id)
end

-- Marks the entries that `id` has superseded as superseded by `successor` instead. If `successor`
-- is '', they are no longer superseded. Returns false if some are left for a later script call.
function memory.relink(id, successor)
  for _, earlier_id in ipairs(memory.earlier(id, relinks_left + 1)) do
    if relinks_left == 0 then return false end
    relinks_left = relinks_left - 1
    memory.unlink(id, earlier_id)
    local state = memory.read(earlier_id)
    if state and state.superseded_by == id then
      state.superseded_by = successor ~= earlier_id and successor or ''
      memory.update(earlier_id, state, true)
      memory.review(earlier_id, state)
    end
  end
  return true
end

-- Removes an entry, so that its earlier versions take its place. Returns false if another script
-- call is needed to finish.
function memory.retire(id)
  local state = memory.read(id)
  if not memory.relink(id, state and state.superseded_by or '') then return false end
  memory.delete(id)
  return true
end

-- Removes up to `most` expired hot entries. Returns their number, or `most` if more may be left.
function memory.expire(most)
  local ids =
    redis.call('ZRANGEBYSCORE', root .. 'hot', '-inf', memory.whole(now), 'LIMIT', 0, most)
  for _, id in ipairs(ids) do
    if not memory.retire(id) then return most end
  end
  return #ids
end

-- Returns a memory entry as {id, state, body, vector, embedder}. A field that is not in Redis is
-- ''.
function memory.row(id)
  local values, encoded = read_values(id)
  if not values or has_expired(tonumber(values[EXPIRES_AT])) then return { id, '', '', '', '' } end
  local body, vector, embedder =
    unpack(redis.pcall('HMGET', root .. 'entry:' .. id, 'body', 'vector', 'embedder'))
  return { id, encoded, body or '', vector or '', embedder or '' }
end

-- Returns the version at which an entry was forgotten, or 0.
function memory.forgotten(id)
  return tonumber(redis.call('ZSCORE', root .. 'forgotten', id) or 0)
end

-- Returns the result, 0 or 1, of an earlier call with this nonce; nil if there was none.
function memory.earlier_result(nonce)
  local score = redis.call('ZSCORE', root .. 'nonces', nonce)
  return score and tonumber(score) % 2 or nil
end

-- Stores a call's result (0 or 1) under the call's nonce, so that a retry can return the same
-- result. The nonce's ZSET score is the current time, with its lowest bit replaced by the result.
function memory.keep_result(nonce, result)
  local key = root .. 'nonces'
  redis.call('ZADD', key, memory.whole(now_us - now_us % 2 + result), nonce)
  local old = redis.call('ZCOUNT', key, '-inf', memory.whole(now_us - NONCE_US))
  local surplus = math.min(10, math.max(old, redis.call('ZCARD', key) - cap(NONCES_MAX)))
  if surplus > 0 then redis.call('ZREMRANGEBYRANK', key, 0, surplus - 1) end
end

return memory
