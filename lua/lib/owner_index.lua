--[[
lib/owner_index: chooses fairly which item to evict from a collection with a shared size limit.

Each item, such as a dead letter, has an *owner*: a string like "queue mail, tenant acme". The
comma-separated parts of that string are called *holders*, here "queue mail" and "tenant acme".

Eviction first picks the holder with the most items. Among the owners that contain this holder, it
picks the owner with the most items. That owner's oldest item is evicted. So neither a tenant that
uses many queues, nor a queue with many tenants, can push out the few items of the others.

An index has a `name`, and these keys:

  ZSET owned:<name>                   "<owner>\t<order>\t<id>" per item, sorted lexicographically
  HASH owned-ids:<name>               id -> its member of that ZSET
  ZSET owned-counts:<name>            the holders, scored by their number of items
  ZSET owned-counts:<name>:<holder>   the owners that contain the holder, scored the same way
]]
--- @import spend_work from lib/work

local owner_index = {}
local MEMBER = '^(.*)\t.*\t(.*)$'

local function add_to_score(key, member, by)
  local total = tonumber(redis.call('ZINCRBY', key, by, member))
  if total <= 0 then redis.call('ZREM', key, member) end
  spend_work(1)
end

local function count(name, owner, by)
  local key = KEYS[1] .. 'owned-counts:' .. name
  for holder in string.gmatch(owner .. ', ', '(.-), ') do
    add_to_score(key, holder, by)
    if holder ~= owner then add_to_score(key .. ':' .. holder, owner, by) end
  end
end

-- Removes items from the index, skipping IDs that it does not contain.
function owner_index.remove(name, ids)
  local ids_key = KEYS[1] .. 'owned-ids:' .. name
  local by_owner = {}
  for _, member in ipairs(redis.call('HMGET', ids_key, unpack(ids))) do
    local owner = member and string.match(member, MEMBER)
    if owner then
      by_owner[owner] = by_owner[owner] or {}
      table.insert(by_owner[owner], member)
    end
  end
  for owner, members in pairs(by_owner) do
    local removed = redis.call('ZREM', KEYS[1] .. 'owned:' .. name, unpack(members))
    count(name, owner, -removed)
  end
  if next(by_owner) then redis.call('HDEL', ids_key, unpack(ids)) end
  spend_work(1)
end

-- Adds an item to the index. `order` is a string that sorts an owner's items, oldest first.
function owner_index.add(name, owner, order, id)
  local member = owner .. '\t' .. order .. '\t' .. id
  redis.call('HSET', KEYS[1] .. 'owned-ids:' .. name, id, member)
  count(name, owner, redis.call('ZADD', KEYS[1] .. 'owned:' .. name, '0', member))
  spend_work(2)
end

function owner_index.size(name)
  return redis.call('ZCARD', KEYS[1] .. 'owned:' .. name)
end

-- Returns the owner and ID of the next item to evict, or nil if the index is empty.
function owner_index.next_to_evict(name)
  local key = KEYS[1] .. 'owned:' .. name
  local counts_key = KEYS[1] .. 'owned-counts:' .. name
  local holder = redis.call('ZREVRANGE', counts_key, '0', '0')[1]
  if not holder then return nil end
  spend_work(4)
  local owner = redis.call('ZREVRANGE', counts_key .. ':' .. holder, '0', '0')[1] or holder
  local oldest =
    redis.call('ZRANGEBYLEX', key, '[' .. owner .. '\t', '(' .. owner .. '\n', 'LIMIT', '0', '1')
  return string.match(oldest[1] or '', MEMBER)
end

return owner_index
