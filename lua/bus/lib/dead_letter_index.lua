--[[
bus/lib/dead_letter_index: caps the dead letters of messages that nobody wanted any more.

Those are the messages that a publisher has *shed* from a full channel, and the overflow of a group
whose listener was removed from the code. The channel or group that has the most loses its oldest.
All other dead letters stay until they are requeued or purged.
]]
--- @import log_loss from lib/loss_log
--- @import lib/owner_index as owner_index
--- @import spend_work from lib/work

-- Deletes dead letters and their index entries. Returns how many existed.
local function delete_dead_letters(ids)
  owner_index.remove('shed-messages', ids)
  owner_index.remove('failed-messages', ids) -- Releases before 0.6.0 wrote this index.
  spend_work(2)
  return redis.call('XDEL', KEYS[1] .. 'bus:dead', unpack(ids))
end

-- Adds a new dead letter to the index, and evicts old ones if the cap is exceeded.
local function cap_dead_letter(group, channel, id)
  local SHED_MAX = 10000
  -- Evict up to two per new dead letter, so that an index above the cap shrinks.
  local DROPS_MAX = 2
  local LOSS = 'messages that were dropped from a full topic, because a shard keeps only 10,000. '
    .. 'Requeue or purge the others with `coordq bus dead-letter`'
  local ms, number = string.match(id, '^(%d+)-(%d+)$')
  local order = string.format('%s-%06d', ms, tonumber(number))
  local owner = group == '' and 'channel ' .. channel or 'group ' .. group
  owner_index.add('shed-messages', owner, order, id)
  for _ = 1, math.min(DROPS_MAX, owner_index.size('shed-messages') - SHED_MAX) do
    local loser, oldest = owner_index.next_to_evict('shed-messages')
    if loser and delete_dead_letters({ oldest }) == 1 then log_loss(loser, LOSS) end
  end
end

return { delete_dead_letters = delete_dead_letters, cap_dead_letter = cap_dead_letter }
