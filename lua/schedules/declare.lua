--[[
schedules/declare: records which schedules a worker declares, and returns those of all live workers.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  worker    its name; "" for a caller that only reads
ARGV[2]  names     the schedules of this shard that it declares, separated by spaces; "" for none
ARGV[3]  digest    of `names`
ARGV[4]  started   as an earlier call has returned it; 0 if the worker has just loaded its code

Returns  {started, revision, workers, {{names, worker, started}, ...}}
         started   when the worker first declared these schedules, in milliseconds
         revision  changes whenever a list of names gets its first worker or loses its last one
         workers   how many are registered, so that each can ask less often in a large fleet
         Then each list of names, with the most recently started worker that declares it.

Workers repeat this call every few seconds, which also restores what Redis has lost. As in the
catalog, a worker is live while it is registered.

HASH   schedule-names             digest -> names
ZSET   schedule-workers:<digest>  worker -> started; some of them may have stopped
STRING schedule-revision          the time of the last change of schedule-names, in microseconds
]]
--- @include lib/clock
--- @include lib/work
local SAMPLE_SIZE = 50
local names_key = KEYS[1] .. 'schedule-names'
local revision_key = KEYS[1] .. 'schedule-revision'
local is_declaring = ARG.worker ~= '' and ARG.names ~= ''
local revision = redis.call('GET', revision_key) or ''
local worker_count = redis.call('ZCARD', KEYS[1] .. 'workers')
if revision == '' and not is_declaring then return { 0, revision, worker_count, {} } end
-- This must work on a full Redis, which allows this first write and then all later ones.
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
-- take the others for dead.
local is_recovering = redis.call('EXISTS', KEYS[1] .. 'reclaim-grace') == 1
  or (ARG.worker ~= '' and not is_registered(ARG.worker))

-- Removes a worker from a list of names if it has stopped, and returns whether it has.
local function remove_if_stopped(digest, worker)
  if is_recovering or work_left <= 0 or is_registered(worker) then return false end
  redis.call('ZREM', workers_key(digest), worker)
  spend_work(3)
  return true
end

-- Returns the most recently started live worker of a list of names, and its start.
local function newest_worker(digest)
  while true do
    local worker, started = unpack(redis.call('ZRANGE', workers_key(digest), -1, -1, 'WITHSCORES'))
    if not worker or not remove_if_stopped(digest, worker) then return worker, tonumber(started) end
  end
end

-- Returns a start that is later than all others, even if the clock has gone back.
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
  -- `newest_worker` does not reach those that stopped while a newer one was running.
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
  -- With --reload, a worker changes what it declares.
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
