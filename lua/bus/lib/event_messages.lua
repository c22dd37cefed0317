--[[
bus/lib/event_messages: delivers the shard's events as messages to groups that subscribe to them.

A group that subscribes to event topics, such as "task.*" or "flow.ended", is also a consumer group
of the `events` stream. Writers trim that stream whether or not its entries have been read.
GROUP_FIELD.LAST_EVENT of bus:g:<group> is the last entry that the group has read, which reveals
whether unread entries were trimmed. The group then gets a bus.gap message.
]]
--- @import spend_work, work_left from lib/work
--- @import is_before from bus/lib/entry_order
--- @import topic_of, wants_topic from bus/lib/event_topics
--- @import add_markers from bus/lib/group
--- @import add_batch, hold_entries from bus/lib/receiver

-- Delivers a bus.gap message if events were trimmed before the group read them. The message names
-- the last entry that the group read, and the first entry that remains.
local function report_gap(receiver, group)
  local last = redis.call('HGET', KEYS[1] .. 'bus:g:' .. group, GROUP_FIELD.LAST_EVENT)
  local first = redis.call('XRANGE', KEYS[1] .. 'events', '-', '+', 'COUNT', 1)[1]
  if last and first and is_before(last, first[1]) then
    local body = '{"after":"' .. last .. '","until":"' .. first[1] .. '"}'
    local fields = { ENTRY_FIELD.HEADER, '{"i":"gap","k":"gap"}', ENTRY_FIELD.BODY, body }
    add_batch(receiver, group, LANE.EVENTS .. 'bus.gap', 1, { { '0-0', fields } })
    receiver.room = receiver.room - 1
  end
end

-- Delivers the new events that a group subscribes to, and acknowledges the others at once.
local function read_events(receiver, group, settings)
  report_gap(receiver, group)
  local key = KEYS[1] .. 'events'
  local PAGE = 50
  local READ_COST = 4
  while receiver.room > 0 do
    if work_left() <= 0 then return add_markers(group, 1) end -- Wake a consumer to continue.
    local amount = math.min(receiver.room, PAGE)
    -- stylua: ignore
    local read = redis.pcall(
      'XREADGROUP', 'GROUP', group, receiver.consumer, 'COUNT', amount, 'STREAMS', key, '>'
    )
    if read and read.err then -- The stream was deleted, so start again at the next event.
      redis.pcall('XGROUP', 'CREATE', key, group, '$', 'MKSTREAM')
      return
    end
    local entries = read and read[1] and read[1][2] or {}
    local unwanted = {}
    spend_work(READ_COST + 2 * #entries)
    for _, entry in ipairs(entries) do
      local topic = topic_of(entry[2][2] or '')
      if topic and wants_topic(settings, topic) then
        hold_entries(receiver, group, settings, LANE.EVENTS .. topic, { entry })
        add_batch(receiver, group, LANE.EVENTS .. topic, 1, { entry })
      else
        unwanted[#unwanted + 1] = entry[1]
      end
    end
    if #unwanted > 0 then redis.call('XACK', key, group, unpack(unwanted)) end
    if #entries > 0 then
      redis.call('HSET', KEYS[1] .. 'bus:g:' .. group, GROUP_FIELD.LAST_EVENT, entries[#entries][1])
    end
    if #entries < amount then return end
  end
end

return { read_events = read_events }
