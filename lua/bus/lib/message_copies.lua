--[[
bus/lib/message_copies: keeps copies of agents' messages, for read-only inspection.

Direct messages and broadcasts are copied. Answers and messages to topics are copied if an agent has
sent them, since the copies are looked up by agent.

STREAM bus:copies keeps about 2,000 copies, and expires a day after the last write. Each entry has
one field, whose value is "<header>\n<body>". The field is named "<lane><channel> whole", or
"<lane><channel> part" if the body was truncated. <lane> is the message's priority.

coordq/fleet/bus/copies/model.py parses the stored copies by position.
]]
--- @import spend_work from lib/work

-- Stores a copy of a message. If the header and body are already joined into one string
-- (ENTRY_FIELD.COMPACT), pass that string as `header`, and "" as `body`.
local function add_copy(stream, header, body)
  local COPIES_MAX = '2000'
  local BYTES_MAX = 2048
  local text = header
  -- Omit a very long list of recipients to save space. The copy of such a broadcast can then be
  -- found only by its sender, not by a recipient.
  if #header > 2 * BYTES_MAX then text = string.gsub(header, '^({"i":"%w+","n":")[^"]*', '%1+') end
  -- Omit very long details too (see values/value_details.py). Only listeners read them.
  if #text > 2 * BYTES_MAX then text = string.gsub(text, ',"d":"{.-%]}"', '', 1) end
  if body ~= '' then text = text .. '\n' .. string.sub(body, 1, BYTES_MAX) end
  local field = stream .. (#body > BYTES_MAX and ' part' or ' whole')
  -- Use pcall, so that a key of the wrong type cannot make the publish fail.
  redis.pcall('XADD', KEYS[1] .. 'bus:copies', 'MAXLEN', '~', COPIES_MAX, '*', field, text)
  spend_work(1)
end

local function renew_copies()
  local KEPT_MS = '86400000'
  redis.call('PEXPIRE', KEYS[1] .. 'bus:copies', KEPT_MS)
end

return { add_copy = add_copy, renew_copies = renew_copies }
