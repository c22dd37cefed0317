--[[
bus/lib/dead_letter_index: caps the dead letters, at the cost of the group that has the most.

So one group that fails all the time cannot push out the few letters of the others.

  HASH bus:dead-groups   entry of bus:dead -> its group, "" for a message that was shed
  ZSET bus:dead-index    "<group> <entry>", all of score 0, so each group's oldest comes first
  ZSET bus:dead-counts   the groups, by their number of letters
  HASH bus:dead-dropped  group -> how many it has lost, until bus/cleanup reports that
]]
--- @include lib/work
local function dead_index_member(group, id)
  local ms, number = string.match(id, '^(%d+)-(%d+)$')
  return string.format('%s %s-%06d', group, ms, tonumber(number))
end

-- Returns how many of the letters existed.
local function delete_dead_letters(ids)
  local counts_key = KEYS[1] .. 'bus:dead-counts'
  local members = {}
  for i, group in ipairs(redis.call('HMGET', KEYS[1] .. 'bus:dead-groups', unpack(ids))) do
    if group then
      members[group] = members[group] or {}
      table.insert(members[group], dead_index_member(group, ids[i]))
    end
  end
  for group, of_group in pairs(members) do
    local removed = redis.call('ZREM', KEYS[1] .. 'bus:dead-index', unpack(of_group))
    local left = tonumber(redis.call('ZINCRBY', counts_key, -removed, group))
    if left <= 0 then redis.call('ZREM', counts_key, group) end
  end
  redis.call('HDEL', KEYS[1] .. 'bus:dead-groups', unpack(ids))
  spend_work(4)
  return redis.call('XDEL', KEYS[1] .. 'bus:dead', unpack(ids))
end

-- Returns the group and the id of the letter that has to go first, of `total` letters.
local function dead_letter_to_drop(total)
  local key = KEYS[1] .. 'bus:dead-index'
  local group, count =
    unpack(redis.call('ZREVRANGE', KEYS[1] .. 'bus:dead-counts', 0, 0, 'WITHSCORES'))
  local first = group
    and redis.call('ZRANGEBYLEX', key, '[' .. group .. ' ', '(' .. group .. '!', 'LIMIT', 0, 1)[1]
  -- The letters of coordq 0.1.0 are not in the index. They are the oldest, and count as one group.
  if first and tonumber(count) >= total - redis.call('ZCARD', key) then
    local ms, number = string.match(first, '(%d+)-(%d+)$')
    return group, ms .. '-' .. tonumber(number)
  end
  local id, fields = unpack(redis.call('XRANGE', KEYS[1] .. 'bus:dead', '-', '+', 'COUNT', 1)[1])
  return fields[2], id
end

-- Adds a new letter to the index, and makes room for it.
local function index_dead_letter(group, id)
  local DEAD_MAX = 10000
  local DROPS_MAX = 2 -- more than are added, so that any excess shrinks
  local UNREPORTED_MS = '86400000'
  redis.call('HSET', KEYS[1] .. 'bus:dead-groups', id, group)
  redis.call('ZADD', KEYS[1] .. 'bus:dead-index', 0, dead_index_member(group, id))
  redis.call('ZINCRBY', KEYS[1] .. 'bus:dead-counts', 1, group)
  local total = redis.call('XLEN', KEYS[1] .. 'bus:dead')
  spend_work(3)
  for _ = 1, math.min(DROPS_MAX, total - DEAD_MAX) do
    local owner, oldest = dead_letter_to_drop(total)
    if delete_dead_letters({ oldest }) == 1 then
      total = total - 1
      redis.call('HINCRBY', KEYS[1] .. 'bus:dead-dropped', owner, 1)
      redis.call('PEXPIRE', KEYS[1] .. 'bus:dead-dropped', UNREPORTED_MS)
    end
    spend_work(5)
  end
end
