--[[
bus/get_job_activity: tells whether a job still has tasks or messages to handle on this shard.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  job       the job's ID

Returns  {is_busy, last, deleted_ms, state, flow}
         is_busy     1 if one of the job's tasks is unfinished, or a message of the job has yet to be
                     acknowledged. Only the latest JOBS.MESSAGES_MAX messages count, and each for
                     JOBS.MESSAGE_WAIT_MS, since a message may never be read
         last        the number of the last item in the job's log; see jobs/lib/log
         deleted_ms  the time of the latest write to any deleted log; see jobs/lib/review_logs
         state       the STATE of the job's first task, or "" if this shard does not have it
         flow        the state of the flow that has the job's ID, or ""
]]
--- @import now from lib/clock
--- @import try from lib/optional_commands
--- @import is_session from bus/lib/is_session
--- @import load_log from jobs/lib/log
--- @import participants_of from sessions/lib/session
--- @import is_unfinished, load_state from tasks/lib/record

local job = ARG.job

local function has_unfinished_member()
  local MEMBERS_MAX = 100
  local key = KEYS[1] .. 'job-members:' .. job
  local ids = redis.call('ZRANGE', key, 0, MEMBERS_MAX - 1)
  for _, id in ipairs(ids) do
    if is_unfinished(id) then return true end
  end
  -- A worker of 0.5.0 ends a task without removing it. A user who may only read cannot do so either.
  return #ids == MEMBERS_MAX and try('ZREM', key, unpack(ids)) ~= nil
end

-- A transcript keeps its turns, so look for a participant that holds a turn or has yet to read one.
local function is_session_busy(stream)
  for _, participant in ipairs(participants_of(string.sub(stream, 3), PARTICIPANT.JOINED)) do
    local group = CHANNEL.MAILBOX .. participant.name
    if redis.call('ZSCORE', KEYS[1] .. 'bus:unread-index:' .. group, stream) then return true end
    local pending = redis.pcall('XPENDING', KEYS[1] .. 'bus:s:' .. stream, group)
    if (pending[1] or 0) > 0 then return true end
  end
  return false
end

local function has_open_message()
  local checked_sessions = {}
  local key = KEYS[1] .. 'job-messages:' .. job
  for _, line in ipairs(redis.call('LRANGE', key, 0, JOBS.MESSAGES_MAX - 1)) do
    local sent_ms, stream, id = string.match(line, '^(%d+) (%S+) (%S+)$')
    if now - sent_ms > JOBS.MESSAGE_WAIT_MS then return false end
    if not is_session(stream) then
      -- A message is deleted once all its groups have acknowledged it.
      if redis.call('XRANGE', KEYS[1] .. 'bus:s:' .. stream, id, id)[1] then return true end
    elseif not checked_sessions[stream] then
      checked_sessions[stream] = true
      if is_session_busy(stream) then return true end
    end
  end
  return false
end

local flow = redis.call('HGET', KEYS[1] .. 'flow:' .. job, 'state') or ''
local is_flow_open = flow == 'building' or flow == 'running' or flow == 'retrying'
local is_busy = is_flow_open or is_unfinished(job) or has_unfinished_member() or has_open_message()
return {
  is_busy and 1 or 0,
  load_log(job).last,
  tonumber(redis.call('GET', KEYS[1] .. 'job-logs-deleted') or 0) or 0,
  load_state(job),
  flow,
}
