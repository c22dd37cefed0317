--[[
bus/lib/dead_letter_message: makes a dead letter of a message that will not be delivered again.

STREAM bus:dead, capped at ten thousand. Fields: g the group that did not handle it, "" for all that had not read
it; c the channel, l the lane, r the reason, n how often it was delivered, h and b header and body,
t the traceback: what follows the character 31 in the reason that is given. Needs bus/lib/channel.
]]
local function add_dead_letter(group, channel, lane, reason, attempts, fields)
  local DEAD_MAX = '10000'
  local header, body, _, original = split_fields(fields)
  local traceback
  reason, traceback = string.match(reason, '^([^\31]*)\31?(.*)$')
  redis.call(
    'XADD',
    KEYS[1] .. 'bus:dead',
    'MAXLEN',
    '~',
    DEAD_MAX,
    '*',
    'g',
    group,
    'c',
    original ~= '' and original or channel,
    'l',
    lane,
    'r',
    reason,
    'n',
    attempts,
    'h',
    header,
    'b',
    body,
    't',
    traceback
  )
  spend_work(4 + (#header + #body + #traceback) / WORK.BYTES_PER_UNIT)
  if group ~= '' then change_counter(group, 'dead', 1) end
end
