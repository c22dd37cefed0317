--[[
supervisor/add_leader_events: records events that the leader reports, such as "worker-dead".

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's epoch, or "" for another caller, such as a fleet spawner
ARGV[2...] events  three arguments for each event:
         kind      the event type
         subject   what the event is about: a name without spaces and commas
         detail    a single-line explanation

Returns  how many events were written
]]
--- @once
--- @import record_crash from lib/crashes
--- @import stale_epoch_error from lib/epoch
--- @import add_leader_event from lib/leader_event

-- This script must work when Redis is out of memory. Redis accepts this first write even then, and
-- does not reject a script's later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')
local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
local epoch = ARG.epoch ~= '' and ARG.epoch or '0'
local written = 0
for i = ARG_INDEX.events, #ARGV, 3 do
  local kind, subject, detail = unpack(ARGV, i, i + 2)
  add_leader_event(epoch, kind, subject, detail)
  if kind == 'worker-dead' then record_crash(subject) end
  -- Delete the worker's recorded crash if the worker turns out to be alive. It has either rejoined,
  -- or is cut off from Redis but still answers by gossip.
  if kind == 'worker-rejoined' or kind == 'worker-cut-off' then
    redis.pcall('ZREM', KEYS[1] .. 'crashes', subject)
  end
  written = written + 1
end
return written
