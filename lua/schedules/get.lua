--[[
schedules/get: returns one schedule, the due schedules, or all schedules, soonest first.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  which     "due", "all" or "one"
ARGV[2]  name      the schedule name for `one`, otherwise ""
ARGV[3]  offset    how many schedules to skip
ARGV[4]  limit     the maximum number of schedules to return

Returns  {now_ms, next_ms, row, ...}, with a row {name, due_ms, fields, states} for each schedule
         next_ms   the earliest future occurrence of any schedule, or "inf" if there is none
         due_ms    this schedule's next occurrence
         fields    the contents of the schedule's HASH, or "" if the key has the wrong type
         states    one STATE letter for each of the schedule's recent tasks, with "-" for a task
                   that no longer exists. It is empty unless `which` is "one"
]]
--- @import now from lib/clock
--- @import load_record from tasks/lib/record

local function states_of(name)
  local runs = redis.call('HGET', KEYS[1] .. 'schedule:' .. name, 'runs') or ''
  local states = ''
  for id in string.gmatch(runs, '%d+ (%w+) [^\n]*') do
    local task = load_record(id)
    states = states .. (task and task.state or '-')
  end
  return states
end

local all = KEYS[1] .. 'schedules'
local scores
if ARG.which == 'one' then
  local score = redis.call('ZSCORE', all, ARG.name)
  scores = score and { ARG.name, score } or {}
elseif ARG.which == 'due' then
  scores =
    redis.call('ZRANGEBYSCORE', all, '-inf', now, 'WITHSCORES', 'LIMIT', ARG.offset, ARG.limit)
else
  scores = redis.call('ZRANGE', all, ARG.offset, ARG.offset + ARG.limit - 1, 'WITHSCORES')
end
local upcoming = redis.call('ZRANGEBYSCORE', all, '(' .. now, '+inf', 'WITHSCORES', 'LIMIT', 0, 1)
local reply = { now, upcoming[2] or 'inf' }
for i = 1, #scores, 2 do
  local fields = redis.pcall('HGETALL', KEYS[1] .. 'schedule:' .. scores[i])
  local states = ''
  if fields.err then
    fields = ''
  elseif ARG.which == 'one' then
    states = states_of(scores[i])
  end
  reply[#reply + 1] = { scores[i], scores[i + 1], fields, states }
end
return reply
