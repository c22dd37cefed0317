--[[
lib/leader_event: writes a supervisor's event, tagged with the leader's epoch.

lib/event is meant for task events, and abbreviates their IDs. The subject of these events can be
any name, so each event gets its own stream entry instead. If the stream's key has the wrong type,
the event is dropped and the script continues.
]]
local function add_leader_event(epoch, kind, subject, detail)
  local stream = KEYS[1] .. 'events'
  local encoded = kind .. ' - - ' .. detail .. '\n' .. subject .. ',1,' .. epoch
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
  redis.pcall('HINCRBY', KEYS[1] .. 'counters', 'event ' .. kind, 1)
end

return { add_leader_event = add_leader_event }
