--[[
bus/lib/dead_letter_message: stores a dead letter for a message that will not be delivered again.

STREAM bus:dead contains the dead letters, with the fields of DEAD_FIELD. An entry of a stream
cannot be changed, so it is the new dead letters that lose most of their traceback to save memory.
]]
--- @import is_nearly_full from lib/memory_use
--- @import spend_work from lib/work
--- @import split_fields from bus/lib/channel
--- @import change_counter from bus/lib/group

-- Stores a dead letter. `fields` are the fields of the message's stream entry. `reason` may be
-- followed by the character \31 and a traceback. Returns the dead letter's ID.
local function add_dead_letter(group, channel, lane, reason, attempts, fields)
  local SHORT_TRACEBACK_MAX = 600
  local WHOLE_TRACEBACKS_MAX = 10000
  local header, body, _, original = split_fields(fields)
  local traceback
  reason, traceback = string.match(reason, '^([^\31]*)\31?(.*)$')
  if #traceback > SHORT_TRACEBACK_MAX then
    if redis.call('XLEN', KEYS[1] .. 'bus:dead') >= WHOLE_TRACEBACKS_MAX or is_nearly_full() then
      traceback = '...' .. string.match(string.sub(traceback, -SHORT_TRACEBACK_MAX) .. '\n', '\n.*')
    end
  end
  -- stylua: ignore
  local id = redis.call(
    'XADD', KEYS[1] .. 'bus:dead', '*',
    DEAD_FIELD.GROUP, group,
    DEAD_FIELD.CHANNEL, original ~= '' and original or channel,
    DEAD_FIELD.LANE, lane,
    DEAD_FIELD.REASON, reason,
    DEAD_FIELD.DELIVERIES, attempts,
    DEAD_FIELD.HEADER, header,
    DEAD_FIELD.BODY, body,
    DEAD_FIELD.TRACEBACK, traceback
  )
  spend_work(4 + (#header + #body + #traceback) / WORK.BYTES_PER_UNIT)
  if group ~= '' then change_counter(group, 'dead', 1) end
  return id
end

return { add_dead_letter = add_dead_letter }
