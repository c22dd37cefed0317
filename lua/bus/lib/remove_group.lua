--[[
bus/lib/remove_group: removes a consumer group, whose messages bus/cleanup then drops.

HASH bus:removed-groups maps each such group to the reason for its removal. Until all its messages
are dropped, its channels still list it as MEMBERSHIP.LEAVING. New messages still count it among the
groups that must acknowledge them, because dropping a message acts as the group's acknowledgement.
At the end, the event bus-group-dropped reports the number of dropped messages.
]]
--- @import change_patterns from bus/lib/pattern_index

local function remove_group(group, why)
  if redis.call('HDEL', KEYS[1] .. 'bus:groups', group) == 0 then return 0 end
  change_patterns(group, redis.call('HGET', KEYS[1] .. 'bus:patterns', group), '')
  redis.call('HDEL', KEYS[1] .. 'bus:patterns', group)
  redis.call('HDEL', KEYS[1] .. 'bus:explicit-settings', group)
  redis.call('SREM', KEYS[1] .. 'bus:progress-groups', group)
  redis.call('UNLINK', KEYS[1] .. 'bus:group-versions:' .. group)
  redis.call('HSET', KEYS[1] .. 'bus:removed-groups', group, why)
  redis.pcall('XGROUP', 'DESTROY', KEYS[1] .. 'events', group)
  return 1
end

return { remove_group = remove_group }
