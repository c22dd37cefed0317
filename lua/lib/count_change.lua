--[[
lib/count_change: makes a script's writes count as a change that is worth a snapshot.

engine/take_snapshot_turn recognizes changes by commands that heartbeats never use, such as the XADD
of an event. Call this function where a change consists only of commands such as SET and HSET. It
runs one of the counted commands, on a key that never exists.

That command needs no memory, so Redis then allows the script's later writes even at maxmemory.
]]
local function count_change()
  redis.pcall('UNLINK', KEYS[1] .. 'change')
end

return { count_change = count_change }
