--[[
bus/lib/audience: restricts a broadcast to the mailboxes of its intended recipients.

The recipients, called the audience, are stored in the field "n" of the JSON message header, right
after the ID. "+ ada bob " means only ada and bob, and "- ada " means everyone except ada. A
broadcast without this field goes to all agents.

All mailboxes read the same stream, so excluded mailboxes must skip the entry. A mailbox that has
read all earlier entries skips it at publish time. Other mailboxes skip it when they reach it.

coordq/fleet/bus/model.py defines the same audience prefixes, as ONLY and EXCEPT.
]]
--- @import spend_work from lib/work
--- @import remove_acknowledged, size_of from bus/lib/channel
--- @import is_before from bus/lib/entry_order

local function audience_of(header)
  return string.match(header, '^{"i":"%w+","n":"([^"]*)"')
end

local function is_in_audience(group, header)
  local audience = audience_of(header)
  if not audience then return true end
  local is_named = string.find(audience, ' ' .. string.sub(group, 2) .. ' ', 1, true) ~= nil
  return is_named == (string.sub(audience, 1, 1) == '+')
end

-- Acknowledges the newly read entries that are not addressed to a group, and returns the rest.
local function skip_read_entries(group, stream, entries)
  local remaining = {}
  for _, entry in ipairs(entries) do
    local id, fields = unpack(entry)
    if is_in_audience(group, fields[2]) then
      remaining[#remaining + 1] = entry
    else
      local size = size_of(fields)
      redis.call('XACK', KEYS[1] .. 'bus:s:' .. stream, group, id)
      remove_acknowledged(group, stream, { id }, tostring(size))
      spend_work(6 + size / WORK.BYTES_PER_UNIT)
    end
  end
  return remaining
end

-- Returns two lists: the channel's active groups inside the audience, and those outside it.
local function split_by_audience(channel, audience)
  local is_named = {}
  for name in string.gmatch(audience, ' ([^ ]+)') do
    is_named[CHANNEL.MAILBOX .. name] = true
  end
  local named = {}
  local unnamed = {}
  for group, status in pairs(channel.group_states) do
    if status == MEMBERSHIP.ACTIVE then
      table.insert(is_named[group] and named or unnamed, group)
    end
  end
  if string.sub(audience, 1, 1) == '+' then return named, unnamed end
  return unnamed, named
end

-- Makes the groups that are excluded from a broadcast skip its new entries. This is only possible
-- for a group that has read all earlier entries. Returns the set of groups that skipped, and its
-- size.
local function skip_new_entries(channel, lane, ids, groups)
  local GROUPS_MAX = 100
  local key = KEYS[1] .. 'bus:s:' .. lane .. channel.name
  local channel_key = KEYS[1] .. 'bus:ch:' .. channel.name
  local previous = redis.call('XREVRANGE', key, '(' .. ids[1], '-', 'COUNT', 1)[1]
  local skipped = {}
  local count = 0
  for i = 1, math.min(#groups, GROUPS_MAX) do
    local group = groups[i]
    local read_field = 'read:' .. lane .. group
    local last_read = redis.call('HGET', channel_key, read_field) or '0-0'
    local has_read_all = not previous or not is_before(last_read, previous[1])
    if has_read_all and not redis.pcall('XGROUP', 'SETID', key, group, ids[#ids]).err then
      redis.call('HSET', channel_key, read_field, ids[#ids])
      redis.pcall('HINCRBY', channel_key, 'done:' .. group, #ids)
      skipped[group] = true
      count = count + 1
    end
    spend_work(2)
  end
  return skipped, count
end

return {
  audience_of = audience_of,
  skip_read_entries = skip_read_entries,
  split_by_audience = split_by_audience,
  skip_new_entries = skip_new_entries,
}
