--[[
work_history/get_settings: returns the work history's settings and progress.

KEYS[1]  root      prefix of every key of the shard. Call this script only on shard 0

Returns  {settings, cursors, has_entries, now_ms}
         settings     pairs of a setting's name and its stored value (see work_history/configure)
         cursors      pairs of a shard and the position up to which its events are recorded
         has_entries  1 if the agents' memory contains any entry, otherwise 0
]]
--- @import now from lib/clock

return {
  redis.call('HGETALL', KEYS[1] .. 'recorder:settings'),
  redis.call('HGETALL', KEYS[1] .. 'recorder:cursors'),
  redis.call('EXISTS', KEYS[1] .. 'memory:known'),
  now,
}
