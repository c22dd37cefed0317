--[[
tasks/notify_on_completion: asks for a message in a mailbox when tasks end.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  mailbox   "" to read only; else a LIST mailbox:<name> that the caller reads with BLPOP
ARGV[2...]         ids, at most 500

Returns  {record, ...}  per id: the record when the task has ended, "" when it has not (the mailbox
         will get "<id>\n<record>" when it ends), false when there is no such task. The reply ends with the
         record that uses up its budget of bytes. A record has the whole error, but no large result, see tasks/lib/outcome
]]
--- @include tasks/lib/record
--- @include tasks/lib/outcome
--- @include lib/sizes
local MAILBOXES_MAX, bytes_left = 16, PAGE_BYTES
local mailbox = ARG.mailbox
local reply = {}
for i = 2, #ARGV do
  local key = KEYS[1] .. 't:' .. ARGV[i]
  local text = redis.call('GET', key)
  local task = text and parse_record(text)
  if not task or string.find('sfc', task.state, 1, true) then
    if task then task.id = ARGV[i] end
    text = task and with_outcome(task, 0) or text
    reply[i - 1] = text
  else
    reply[i - 1] = ''
    local known = ',' .. task.mailbox .. ','
    local _, amount = string.gsub(known, ',', ',')
    if
      mailbox ~= ''
      and not string.find(known, ',' .. mailbox .. ',', 1, true)
      and amount <= MAILBOXES_MAX
    then
      task.mailbox = task.mailbox == '-' and mailbox or task.mailbox .. ',' .. mailbox
      -- first, as Redis allows it at maxmemory: results can be waited for when Redis is full
      redis.call('PERSIST', key)
      redis.call('SET', key, format_record(task))
    end
  end
  bytes_left = bytes_left - #(text or '')
  if bytes_left <= 0 then break end
end
return reply
