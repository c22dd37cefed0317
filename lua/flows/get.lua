--[[
flows/get: returns the state of a flow, and asks for a message when it ends.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  flow      its id
ARGV[2]  mailbox   "" to read only; else a LIST mailbox:<name> that the caller reads with BLPOP: it gets
                   "<id>\n<JSON: id, name, state>" when the flow ends

Returns  {field, value, ...}  see flows/lib/flow_counters; empty when there is no such flow
]]
--- @include flows/lib/flow_counters
local MAILBOXES_MAX = 16
local mailbox = ARG.mailbox
local key = KEYS[1] .. 'flow:' .. ARG.flow
local fields = redis.call('HMGET', key, 'state', 'mailbox')
local open = string.find(' building running retrying ', ' ' .. (fields[1] or '-') .. ' ', 1, true)
local known = ',' .. (fields[2] or '') .. ','
local _, amount = string.gsub(known, ',', ',')
if
  mailbox ~= ''
  and open
  and not string.find(known, ',' .. mailbox .. ',', 1, true)
  and amount <= MAILBOXES_MAX
then
  -- first, as Redis allows it at maxmemory: clients can wait for a flow when Redis is full
  redis.call('PERSIST', key)
  redis.call(
    'HSET',
    key,
    'mailbox',
    (fields[2] or '') == '' and mailbox or fields[2] .. ',' .. mailbox
  )
end
return flow_fields_of(ARG.flow)
