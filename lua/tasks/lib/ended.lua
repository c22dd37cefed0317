--[[
tasks/lib/ended: tells those who wait that a task has ended, and lists ended tasks.

LIST ended has the 10,000 latest that did not fail.
]]
local MAILBOX_TTL_MS = '60000'

-- Sends messages to mailboxes, whose names are separated by commas. A message is an id, a newline,
-- and a task's record or JSON about a flow.
local function notify_mailboxes(mailboxes, messages)
  for mailbox in string.gmatch(mailboxes, '[^,]+') do
    local key = KEYS[1] .. 'mailbox:' .. mailbox
    -- an outcome must not depend on what somebody has stored at a mailbox's key
    redis.pcall('RPUSH', key, unpack(messages))
    redis.call('PEXPIRE', key, MAILBOX_TTL_MS)
  end
end

local function write_ended_list(ids)
  local key = KEYS[1] .. 'ended'
  local length = 0
  for first = 1, #ids, 2000 do
    length = redis.pcall('LPUSH', key, unpack(ids, first, math.min(first + 1999, #ids)))
  end
  if type(length) == 'number' and length > 10000 then redis.call('LTRIM', key, '0', '9999') end
end
