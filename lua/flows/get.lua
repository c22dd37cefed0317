--[[
flows/get: returns the state of a flow, and asks for a message when it ends.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  flow      its id
ARGV[2]  mailbox   "" to read only; else a LIST mailbox:<name> that the caller reads with BLPOP: it
                   gets "<id>\n<JSON: id, name, state>" when the flow ends

Returns  {field, value, ...}  see flows/lib/flow_counters; empty when there is no such flow
]]
--- @include flows/lib/flow_counters
local MAILBOXES_MAX = 16
local mailbox = ARG.mailbox
local key = KEYS[1] .. 'flow:' .. ARG.flow

local function add_mailbox()
  local state, mailboxes = unpack(redis.call('HMGET', key, 'state', 'mailbox'))
  local is_open = state == 'building' or state == 'running' or state == 'retrying'
  if mailbox == '' or not is_open then return end
  mailboxes = mailboxes or ''
  if string.find(',' .. mailboxes .. ',', ',' .. mailbox .. ',', 1, true) then return end
  local _, separators = string.gsub(mailboxes, ',', ',')
  if separators + 1 >= MAILBOXES_MAX then return end
  -- A full Redis allows this first write, and then all others: clients can wait for a flow when
  -- Redis is full.
  redis.call('PERSIST', key)
  redis.call('HSET', key, 'mailbox', mailboxes == '' and mailbox or mailboxes .. ',' .. mailbox)
end

add_mailbox()
return flow_fields_of(ARG.flow)
