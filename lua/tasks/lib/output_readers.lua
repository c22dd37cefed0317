--[[
tasks/lib/output_readers: wakes the clients that wait for the output of a task.

SET output-readers:<id> has their mailboxes, see tasks/read_output. Each gets the id once, and then
has to ask again.
]]
local function wake_readers(id)
  for _, mailbox in ipairs(redis.pcall('SPOP', KEYS[1] .. 'output-readers:' .. id, 1000)) do
    redis.pcall('RPUSH', KEYS[1] .. 'mailbox:' .. mailbox, id)
    redis.call('PEXPIRE', KEYS[1] .. 'mailbox:' .. mailbox, 60000)
  end
end
