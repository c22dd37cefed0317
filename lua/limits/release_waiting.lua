--[[
limits/release_waiting: wakes the waiting tasks that may start now that a limit has changed.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      the limit name
ARGV[2]  cursor    "" for the first call, then the cursor that the previous call returned. Repeat
                   until the returned cursor is "".

Returns  {cursor}
]]
--- @import write_events from lib/event
--- @import read_cursor, scan_members from lib/pages
--- @import spend_work from lib/work
--- @import limits/lib/limit_state as limits
--- @import write_counters from tasks/lib/queue

local name = ARG.name
local state = read_cursor(ARG.cursor)
-- This script must work at maxmemory. Redis checks its memory limit only on a script's first write,
-- so begin with a write that needs no memory.
redis.call('PERSIST', KEYS[1] .. 'lease')
local stopped = scan_members('SSCAN', KEYS[1] .. 'limits-with-waiting', state, function(limiter)
  if limiter == name or string.sub(limiter, 1, #name + 1) == name .. ':' then
    limits.wake(limiter)
    -- Count the 15 or so commands that checking a limiter takes. wake() has already counted the
    -- work for each woken task.
    spend_work(WORK.PER_TRANSITION * 3)
  end
end)
write_counters()
write_events()
return { stopped and cjson.encode(state) or '' }
