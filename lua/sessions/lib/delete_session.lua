--[[
sessions/lib/delete_session: deletes a closed session with its transcript.
]]
--- @import spend_work, work_left from lib/work
--- @import remove_from_session, session_stream from sessions/lib/session

-- Returns false if the work budget has run out. The session then stays, and a later call continues.
local function delete_session(id)
  for _, group in
    ipairs(redis.call('HKEYS', KEYS[1] .. 'bus:channel-groups:' .. CHANNEL.SESSION .. id))
  do
    if work_left() <= 0 then return false end
    local participant = string.sub(group, #CHANNEL.MAILBOX + 1)
    remove_from_session(id, participant)
    spend_work(6)
  end
  redis.call(
    'UNLINK',
    KEYS[1] .. 'bus:session:' .. id,
    KEYS[1] .. 'bus:participants:' .. id,
    KEYS[1] .. 'bus:turn-nonces:' .. id,
    KEYS[1] .. 'bus:channel-groups:' .. CHANNEL.SESSION .. id,
    KEYS[1] .. 'bus:s:' .. session_stream(id)
  )
  redis.call('ZREM', KEYS[1] .. 'bus:sessions', id)
  redis.call('ZREM', KEYS[1] .. 'bus:sessions:due', id)
  return true
end

return { delete_session = delete_session }
