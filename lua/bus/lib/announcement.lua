--[[
bus/lib/announcement: tells the many groups of a channel of new messages, over several calls.

HASH bus:announcements: "<stream> <entry>" -> the cursor of a scan of bus:channel-groups:<channel>.
The publisher goes on until its announcement is done. Consumers help with any that they find, so it
is also done if the publisher dies.
]]
--- @include bus/lib/group
-- Lists the stream for the next groups. Returns whether the announcement is done.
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
