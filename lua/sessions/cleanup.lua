--[[
sessions/cleanup: closes timed-out sessions, and deletes closed sessions after their retention.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's epoch, or "" if the caller is not the leader
ARGV[2]  limit     how many sessions to check, 1 to 500

Returns  {closed, deleted, more}. The first two values count the sessions that were closed and
         deleted. `more` is 1 if the caller should call again, else 0.
]]
--- @import now, now_text from lib/clock
--- @import stale_epoch_error from lib/epoch
--- @import spend_work, work_left from lib/work
--- @import delete_session from sessions/lib/delete_session
--- @import close_session, load_session from sessions/lib/session

-- This no-op write is allowed at maxmemory, and makes Redis accept the script's later writes.
-- The script must run on a full Redis, because it helps to free memory.
redis.call('PERSIST', KEYS[1] .. 'bus:sessions')
local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
local due_key = KEYS[1] .. 'bus:sessions:due'
local closed = 0
local deleted = 0

local due = redis.call('ZRANGEBYSCORE', due_key, '-inf', now_text, 'LIMIT', 0, ARG.limit)
for _, id in ipairs(due) do
  if work_left() <= 0 then break end
  local session = load_session(id)
  if not session or session.state ~= 'open' then
    if delete_session(id) then deleted = deleted + 1 end
  else
    local is_late = session['until'] > 0 and now >= session['until']
    close_session(session, is_late and 'deadline' or 'idle')
    closed = closed + 1
    spend_work(5 * redis.call('HLEN', KEYS[1] .. 'bus:participants:' .. id))
  end
  spend_work(15)
end
return { closed, deleted, (work_left() <= 0 or #due == tonumber(ARG.limit)) and 1 or 0 }
