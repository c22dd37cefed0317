--[[
bus/lib/announcement: notifies a channel's groups of new messages, spread over several calls.

A publish normally notifies all of a channel's groups at once. If there are too many groups for one
call, it stores an *announcement*, which records how far the notification has come.

HASH bus:announcements maps "<stream> <entry>" to an HSCAN cursor of bus:channel-groups:<channel>.

The publisher keeps calling until all groups are notified. Consumers also advance any announcement
that they find, so it completes even if the publisher crashes.
]]
--- @import spend_work from lib/work
--- @import mark_unread from bus/lib/group

-- Marks the stream as unread for the next page of groups. Returns whether all groups are notified.
local function continue_announcement(name)
  local key = KEYS[1] .. 'bus:announcements'
  local stream = string.match(name, '^[' .. LANE.CRITICAL .. LANE.NORMAL .. LANE.LOW .. '][^ ]+')
  local cursor = stream and string.match(redis.call('HGET', key, name) or '', '^%d+$')
  if cursor then
    local groups_key = KEYS[1] .. 'bus:channel-groups:' .. string.sub(stream, 2)
    local next_cursor, groups = unpack(redis.call('HSCAN', groups_key, cursor, 'COUNT', '150'))
    for i = 1, #groups, 2 do
      mark_unread(groups[i], stream, 1)
    end
    spend_work(#groups)
    if next_cursor ~= '0' then
      redis.call('HSET', key, name, next_cursor)
      return false
    end
  end
  redis.call('HDEL', key, name)
  return true
end

return { continue_announcement = continue_announcement }
