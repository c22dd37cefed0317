--[[
lib/event: writes events to the shard's capped stream.

Equal events of one call share one entry, at most 64 together. An entry has one field, e:

  <event> <queue> <name> <detail>
  <item> <item> ...

An item is <id>[,<version>,<fence>]; both are left out when they are 1 and 0. An id that differs
from the one before it in its last two characters only, as in a bulk, is written as + and these two.
So an event costs 4 bytes for a task of a bulk, and events can always be on. If the stream's key
holds somebody else's data, events are lost and the work goes on.
]]
local EVENT_ENTRIES_MAX = '8192'
local event_what, event_queue, event_name, event_detail, event_stem, event_items

local function write_events()
  if not event_what then return end
  redis.pcall(
    'XADD',
    KEYS[1] .. 'events',
    'MAXLEN',
    '~',
    EVENT_ENTRIES_MAX,
    '*',
    ENTRY_FIELD.EVENTS,
    event_what
      .. ' '
      .. event_queue
      .. ' '
      .. event_name
      .. ' '
      .. event_detail
      .. '\n'
      .. table.concat(event_items, ' ')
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
