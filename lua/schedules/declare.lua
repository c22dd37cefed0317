--[[
schedules/declare: registers the schedules in a worker's code, and lists all declared schedules.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  worker    the worker's name, or "" to read without registering anything
ARGV[2]  names     the space-separated names of the worker's schedules on this shard (may be empty)
ARGV[3]  digest    a hash of `names`
ARGV[4]  started   the `started` value from the previous reply, or 0 if the worker has just loaded
                   its code

Returns  {started, revision, workers, {{names, worker, started}, ...}}
         started   when the worker first declared these schedules, in milliseconds
         revision  changes whenever a list of names gets its first worker or loses its last one
         workers   the number of registered workers; workers poll less often in a large fleet

The last element has a row for each distinct `names` string. The row names the most recently started
worker that declares these schedules.

Workers repeat this call every few seconds, which also restores what Redis has lost. As in the
catalog, a worker is live while it is registered.

HASH   schedule-names             digest -> names
ZSET   schedule-workers:<digest>  worker -> started; some of them may have stopped
STRING schedule-revision          the time of the last change of schedule-names, in microseconds
]]
--- @import now, now_us from lib/clock
--- @import spend_work, work_left from lib/work

local SAMPLE_SIZE = 50
local names_key = KEYS[1] .. 'schedule-names'
local revision_key = KEYS[1] .. 'schedule-revision'
local is_declaring = ARG.worker ~= '' and ARG.names ~= ''
local revision = redis.call('GET', revision_key) or ''
local worker_count = redis.call('ZCARD', KEYS[1] .. 'workers')
if revision == '' and not is_declaring then return { 0, revision, worker_count, {} } end
-- This must work when Redis is out of memory. Redis allows this no-op write, and never rejects a
-- script's later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')

local function workers_key(digest)
  return KEYS[1] .. 'schedule-workers:' .. digest
end

local function is_registered(worker)
  return redis.call('EXISTS', KEYS[1] .. 'worker:' .. worker) == 1
end

local function change_revision()
  revision = string.format('%.0f', math.max(now_us, (tonumber(revision) or 0) + 1))
  redis.call('SET', revision_key, revision)
end

-- After an outage of Redis, all registrations have expired. The first worker to come back must not
-- assume that the others are dead.
local is_recovering = redis.call('EXISTS', KEYS[1] .. 'reclaim-grace') == 1
  or (ARG.worker ~= '' and not is_registered(ARG.worker))

-- If a worker has stopped, removes it from the workers that declare the schedules with the hash
-- `digest`. Returns whether the worker was removed.
local function remove_if_stopped(digest, worker)
  if is_recovering or work_left() <= 0 or is_registered(worker) then return false end
  redis.call('ZREM', workers_key(digest), worker)
  spend_work(3)
  return true
end

-- Returns the most recently started live worker that declares a given set of schedules, and that
-- worker's start time. `digest` is the hash of the schedule names.
local function newest_worker(digest)
  while true do
    local worker, started = unpack(redis.call('ZRANGE', workers_key(digest), -1, -1, 'WITHSCORES'))
    if not worker or not remove_if_stopped(digest, worker) then return worker, tonumber(started) end
  end
end

-- Returns a start time that is later than any other worker's, even if the clock was set back.
local function new_start()
  local started = now
  for _, digest in ipairs(redis.call('HKEYS', names_key)) do
    local _, other = newest_worker(digest)
    started = math.max(started, (other or 0) + 1)
  end
  return started
end

local function register(started)
  local key = workers_key(ARG.digest)
  if redis.call('HSETNX', names_key, ARG.digest, ARG.names) == 1 then change_revision() end
  if redis.call('ZADD', key, string.format('%.0f', started), ARG.worker) == 0 then return end
  -- Check a random sample of workers, and remove those that have stopped. `newest_worker` removes
  -- stopped workers too, but it searches from newest to oldest and ends at the first live worker.
  for _, worker in ipairs(redis.call('ZRANDMEMBER', key, SAMPLE_SIZE)) do
    remove_if_stopped(ARG.digest, worker)
  end
end

local started = tonumber(ARG.started)
if is_declaring then
  if started == 0 then started = new_start() end
  register(started)
end

local declarations = {}
for _, digest in ipairs(redis.call('HKEYS', names_key)) do
  -- Remove the worker from any other set of schedules that it declared earlier. A worker's
  -- schedules can change if it runs with --reload.
  if digest ~= ARG.digest then redis.call('ZREM', workers_key(digest), ARG.worker) end
  local worker, worker_started = newest_worker(digest)
  if worker then
    local names = redis.call('HGET', names_key, digest)
    declarations[#declarations + 1] = { names, worker, worker_started }
  else
    redis.call('HDEL', names_key, digest)
    change_revision()
  end
end
return { started, revision, worker_count, declarations }
