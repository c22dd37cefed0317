--[[
lib/event: writes events to the shard's capped stream.

add_event buffers an event, and the script must call write_events before it returns. Up to 64
consecutive events that have the same first line share one stream entry, whose only field is e:

  <event> <queue> <name> <detail>
  <item> <item> ...

Each item stands for one task, as <id>,<version>,<fence>. For a new task (version 1, fencing token
0), it is just <id>. An ID that differs from the previous ID only in its last two characters is
written as + and those characters. An event in a bulk enqueue therefore costs 4 bytes, which is
cheap enough to leave events always on. If the stream's key has the wrong type, events are dropped
and the script continues.

coordq/work/tasks/events/model.py parses the stream entries by position.
]]
local event_what, event_queue, event_name, event_detail, event_stem, event_items

local function write_events()
  if not event_what then return end
  local stream = KEYS[1] .. 'events'
  local encoded = event_what
    .. ' '
    .. event_queue
    .. ' '
    .. event_name
    .. ' '
    .. event_detail
    .. '\n'
    .. table.concat(event_items, ' ')
  redis.pcall(
    'XADD',
    stream,
    'MAXLEN',
    '~',
    'TASKS.EVENT_ENTRIES_MAX',
    '*',
    ENTRY_FIELD.EVENTS,
    encoded
  )
  event_what = nil
end

local function add_event(id, what, task, detail)
  if
    what ~= event_what
    or task.queue ~= event_queue
    or task.name ~= event_name
    or (detail or '') ~= event_detail
    or #event_items >= 64
  then
    write_events()
    event_what = what
    event_queue = task.queue
    event_name = task.name
    event_detail = detail or ''
    event_stem = ''
    event_items = {}
  end
  local stem = string.sub(id, 1, 20)
  local sign = ''
  if stem == event_stem then
    sign = '+'
    id = string.sub(id, 21)
  end
  event_stem = stem
  event_items[#event_items + 1] = task.fence == '0' and task.version == 1 and sign .. id
    or sign .. id .. ',' .. task.version .. ',' .. task.fence
end

return { write_events = write_events, add_event = add_event }
