--[[
bus/lib/message_copies: keeps copies of direct messages and broadcasts, for those who only look.

STREAM bus:copies has about the last 2,000, and expires a day after the last one. An entry has one
field: "<lane><channel> <whole or part>" -> "<header>\n<the start of the body>".
]]
--- @include lib/work
-- Copies a message. Of a compact one, `header` holds both parts and `body` is "".
local function add_copy(stream, header, body)
  local COPIES_MAX = '2000'
  local BYTES_MAX = 2048
  local text = header
  -- An audience of hundreds would be too large, so such a broadcast is shown only for its sender.
  if #header > 2 * BYTES_MAX then text = string.gsub(header, '^({"i":"%w+","n":")[^"]*', '%1+') end
  if body ~= '' then text = text .. '\n' .. string.sub(body, 1, BYTES_MAX) end
  local field = stream .. (#body > BYTES_MAX and ' part' or ' whole')
  -- A message must not depend on what somebody has stored at this key.
  redis.pcall('XADD', KEYS[1] .. 'bus:copies', 'MAXLEN', '~', COPIES_MAX, '*', field, text)
  spend_work(1)
end

local function renew_copies()
  local KEPT_MS = '86400000'
  redis.call('PEXPIRE', KEYS[1] .. 'bus:copies', KEPT_MS)
end
