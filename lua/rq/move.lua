--[[
rq/move: removes a queued or scheduled job from RQ, and creates an ordinary task in its place.

KEYS[1]  root      prefix of every key of the shard; the scripts in rq/ also use RQ's keys, so they need one server

ARGV[1]  job       RQ's id
ARGV[2]  source    RQ's key of the queue, or of its scheduled registry
ARGV[3]  score     "" for a queued job, else its score in the registry: seconds since 1970
ARGV[4]  lock      RQ's key of the lock of the queue's scheduler
ARGV[5]  fields    the job as the caller has read it; of each field: <bytes of name> <bytes of value> <name><value>
ARGV[6]  hash      RQ's key of the job
ARGV[7]  dependents RQ's key of the jobs that wait for it
ARGV[8]  dependencies RQ's key of the jobs that it has waited for
ARGV[9]  results   RQ's key of the results of its earlier runs
ARGV[10...]        on_full and one group of one task, as in tasks/enqueue

Returns  what tasks/enqueue returns; the job is deleted only with {"ok", "+"}
         {"changed"}  the job is not as it was read, has dependents, or has left its place; nothing was changed
         {"due"}      it is due within 60 s, and a scheduler may be enqueueing it; nothing was changed

Only the first 10,000 ids of a queue are searched. A call that is repeated finds its task, or else no job.
]]
local requests_at, make_room = 10, nil
--- @include lib/read_only
--- @include tasks/lib/create_tasks
local SEARCH_MAX, DUE_MARGIN_S = 10000, 60
local job, source, score = ARG.job, ARG.source, tonumber(ARG.score)

local function is_unchanged()
  local fields, at, count = ARG.fields, 1, 0
  while at <= #fields do
    local name_bytes, value_bytes, name_at = string.match(fields, '^(%d+) (%d+) ()', at)
    local value_at = name_at + name_bytes
    at, count = value_at + value_bytes, count + 1
    local value = redis.pcall('HGET', ARG.hash, string.sub(fields, name_at, value_at - 1))
    if value ~= string.sub(fields, value_at, at - 1) then return false end
  end
  if redis.call('HLEN', ARG.hash) ~= count or redis.call('EXISTS', ARG.dependents) == 1 then
    return false
  end
  if score then return tonumber(redis.call('ZSCORE', source, job)) == score end
  return redis.call('LPOS', source, job, 'MAXLEN', SEARCH_MAX) ~= false
end

if redis.call('EXISTS', KEYS[1] .. 't:' .. ARGV[#ARGV - 1]) == 1 then return { 'ok', '+' } end
if not is_unchanged() then return { 'changed' } end
-- RQ's scheduler reads a job that is due by its own clock, and writes it back without looking again.
if score and score <= now / 1000 + DUE_MARGIN_S and redis.call('EXISTS', ARG.lock) == 1 then
  return { 'due' }
end
local answer = ignore_read_only == '' and read_only_error() or create_tasks()
if answer[1] == 'ok' and answer[2] == '+' then
  if score then
    redis.call('ZREM', source, job)
  else
    redis.call('LREM', source, 1, job)
  end
  redis.call('UNLINK', ARG.hash, ARG.dependencies, ARG.results)
end
return answer
