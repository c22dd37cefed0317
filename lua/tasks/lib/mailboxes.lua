--[[
tasks/lib/mailboxes: tells the clients that wait that a task or flow has ended.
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
