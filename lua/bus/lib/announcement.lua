--[[
bus/lib/announcement: lists a stream as unread for the groups of a channel that has many, over several calls.

HASH bus:announcements: "<stream> <entry>" -> the cursor of a scan of bus:channel-groups:<channel>. The publisher goes on
until its announcement is done. Consumers help with any that they find, so it is also done if the publisher dies.
Needs bus/lib/group.
]]
-- Lists the stream for the next groups. Returns whether the announcement is done.
local function continue_announcement(name)
  local key, stream = KEYS[1] .. 'bus:announcements', string.match(name, '^[cnl][^ ]+')
  local from = stream and string.match(redis.call('HGET', key, name) or '', '^%d+$')
  local page = from
      and redis.call(
        'HSCAN',
        KEYS[1] .. 'bus:channel-groups:' .. string.sub(stream, 2),
        from,
        'COUNT',
        '150'
      )
    or { '0', {} }
  for i = 1, #page[2], 2 do
    mark_unread(page[2][i], stream, 1)
  end
  spend_work(#page[2])
  if page[1] == '0' then
    redis.call('HDEL', key, name)
  else
    redis.call('HSET', key, name, page[1])
  end
  return page[1] == '0'
end
