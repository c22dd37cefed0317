--[[
supervisor/lib/majority: records that a majority of the consensus store's members is reachable.

If the shard had become read-only for lack of a majority, it becomes writable again. See
supervisor/report_majority.
]]
--- @import now from lib/clock
--- @import BINDING_KEY from lib/epoch
--- @import add_leader_event from lib/leader_event
--- @import end_read_only from supervisor/lib/end_read_only

local function note_majority(who, valid_ms)
  redis.call('HSET', BINDING_KEY, 'majority', string.format('%.0f', now + valid_ms))
  redis.call('HDEL', BINDING_KEY, 'forced')
  if end_read_only('voters') then
    local detail = 'tasks are accepted again: ' .. who .. ' reaches a majority of the voters'
    add_leader_event('0', 'writable', 'fleet', detail)
  end
end

return { note_majority = note_majority }
