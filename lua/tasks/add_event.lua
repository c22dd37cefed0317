--[[
tasks/add_event: records an event other than a task's state change, such as a stalled worker.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  subject   what the event is about, such as a worker's name
ARGV[2]  event     the event type
ARGV[3]  detail    one line of free text
ARGV[4]  is_crash  "1" if the subject is a process that has crashed, otherwise ""

Returns  the entry's stream id
]]
--- @once
--- @import record_crash from lib/crashes

-- Start with a no-op write, so that Redis accepts the later writes even when it is out of memory.
-- Bypassing the memory limit is safe, because the event stream has a maximum length.
redis.call('PERSIST', KEYS[1] .. 'lease')
local position = redis.call(
  'XADD',
  KEYS[1] .. 'events',
  'MAXLEN',
  '~',
  'TASKS.EVENT_ENTRIES_MAX',
  '*',
  ENTRY_FIELD.EVENTS,
  ARG.event .. ' - - ' .. ARG.detail .. '\n' .. ARG.subject
)
redis.pcall('HINCRBY', KEYS[1] .. 'counters', 'event ' .. ARG.event, 1)
if ARG.is_crash == '1' then record_crash(ARG.subject) end
return position
