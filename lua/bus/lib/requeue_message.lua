--[[
bus/lib/requeue_message: puts a message back into a channel, even if the channel is full.
]]
--- @import now_text from lib/clock
--- @import spend_work from lib/work
--- @import ENTRY_BYTES, load_channel, set_pending_acks from bus/lib/channel
--- @import log_deliveries from bus/lib/delivery_log
--- @import mark_unread from bus/lib/group
--- @import MANY_GROUPS, create_lane, update_channel_groups from bus/lib/match_groups

-- Adds a message to the channel `name`. `original` is the channel that it was first published to,
-- and `expires_at` may be "". Returns how many groups get the message. Returns nil and adds nothing
-- if updating the channel's groups used up the work budget.
local function requeue_message(name, lane, header, body, original, expires_at)
  local version = redis.call('GET', KEYS[1] .. 'bus:version') or '0'
  local groups = {}
  local channel = load_channel(name)
  local group_states = update_channel_groups(channel, version)
  if not group_states then return nil end
  for group in pairs(group_states) do
    groups[#groups + 1] = group
  end
  if #groups == 0 then return 0 end
  create_lane(channel, lane, group_states)
  local stream = lane .. name
  -- stylua: ignore
  local fields = {
    ENTRY_FIELD.HEADER, header,
    ENTRY_FIELD.BODY, body,
    ENTRY_FIELD.ORIGINAL_CHANNEL, original,
  }
  if expires_at ~= '' then
    table.insert(fields, ENTRY_FIELD.EXPIRES)
    table.insert(fields, expires_at)
  end
  local added = redis.call('XADD', KEYS[1] .. 'bus:s:' .. stream, '*', unpack(fields))
  set_pending_acks(channel, lane, { added }, #groups)
  log_deliveries('requeued', stream, table.concat(groups, ','), { added }, { header })
  -- If there are too many groups to notify in one call, notify only the first MANY_GROUPS. Their
  -- consumers then notify the rest; see bus/lib/announcement.
  if #groups > MANY_GROUPS then
    redis.call('HSET', KEYS[1] .. 'bus:announcements', stream .. ' ' .. added, '0')
  end
  for i = 1, math.min(#groups, MANY_GROUPS) do
    mark_unread(groups[i], stream, 1)
  end
  channel.published = channel.published + 1
  channel.filled = true
  local size = #header + #body + ENTRY_BYTES
  channel.used_bytes = channel.used_bytes + size
  channel.largest = math.max(channel.largest, size)
  spend_work(15 + 3 * #groups + size / WORK.BYTES_PER_UNIT)
  redis.call('ZADD', KEYS[1] .. 'bus:channels', now_text, name)
  return #groups
end

return { requeue_message = requeue_message }
