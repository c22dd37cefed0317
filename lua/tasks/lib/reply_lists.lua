--[[
tasks/lib/reply_lists: notifies waiting clients that a task or flow has ended.

A client waits for results with BLPOP on its *reply list*, LIST reply-list:<name>.
]]
local REPLY_LIST_TTL_MS = '60000'

-- Pushes messages to the lists on which clients wait for results. `reply_lists` holds the
-- comma-separated list names. A message is "<id>\n<record>" for a task, or "<id>\n<JSON>" for a
-- flow.
local function notify_reply_lists(reply_lists, messages)
  for reply_to in string.gmatch(reply_lists, '[^,]+') do
    local key = KEYS[1] .. 'reply-list:' .. reply_to
    -- Use pcall, so that a key of the wrong type cannot prevent the outcome from being stored.
    redis.pcall('RPUSH', key, unpack(messages))
    redis.call('PEXPIRE', key, REPLY_LIST_TTL_MS)
  end
end

return { notify_reply_lists = notify_reply_lists }
