--[[
bus/lib/dead_letter_index: caps the dead letters by evicting from the group that has the most.

This keeps a constantly failing group from displacing the few dead letters of other groups. Messages
that were *shed* (dropped to make room in a full channel) belong to no group, and are evicted first.
]]
--- @include lib/work
-- Loads lib/owner_index on demand, because most calls create no dead letter.
local function get_owner_index()
  --- @include lib/owner_index
  return owner_index
end

-- Deletes dead letters and their index entries. Returns how many existed.
local function delete_dead_letters(ids)
  local owner_index = get_owner_index()
  owner_index.remove('shed-messages', ids)
  owner_index.remove('failed-messages', ids)
  spend_work(2)
  return redis.call('XDEL', KEYS[1] .. 'bus:dead', unpack(ids))
end

-- Adds a new dead letter to the index, and evicts old dead letters if the cap is exceeded.
local function index_dead_letter(group, channel, id)
  local owner_index = get_owner_index()
  --- @include lib/loss_log
  local DEAD_MAX = 10000
  -- Evict up to two per new dead letter, so that a stream above the cap shrinks.
  local DROPS_MAX = 2
  local LOSS = 'dead letters, because a shard keeps only 10,000. '
    .. 'Requeue or purge the others with `coordq bus dead-letter`'
  local key = KEYS[1] .. 'bus:dead'

  local function next_to_evict()
    local owner, oldest = owner_index.next_to_evict('shed-messages')
    if owner then return owner, oldest end
    return owner_index.next_to_evict('failed-messages')
  end

  local ms, number = string.match(id, '^(%d+)-(%d+)$')
  local order = string.format('%s-%06d', ms, tonumber(number))
  if group == '' then
    owner_index.add('shed-messages', 'channel ' .. channel, order, id)
  else
    owner_index.add('failed-messages', 'group ' .. group, order, id)
  end
  for _ = 1, math.min(DROPS_MAX, redis.call('XLEN', key) - DEAD_MAX) do
    local owner, oldest = next_to_evict()
    if owner and delete_dead_letters({ oldest }) == 1 then log_loss(owner, LOSS) end
  end
end
