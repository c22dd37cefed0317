--[[
catalog/register_names: registers the task and schedule names of a worker's application.

KEYS[1]  root           prefix of every key of shard 0

ARGV[1]  worker         the worker's name
ARGV[2]  digest         the digest of `manifest`
ARGV[3]  manifest       JSON with the application's agents, tasks and schedules
ARGV[4]  last_sequence  the `sequence` that the previous call returned, or 0 in the first call

Returns  {sequence, {digest, ...}}
         The digests identify the running applications that were registered after `last_sequence`.
         If there are any, the worker is not registered yet. It must check their names for conflicts
         with its own, and call again with the returned `sequence`.

An application is a set of workers with the same manifest. It is registered only after it has been
compared with every live application. So if two conflicting workers start at the same moment,
exactly one of them is registered.

ZSET   catalog-applications       digest -> the sequence number of its registration
HASH   catalog-manifests          digest -> manifest
SET    catalog-workers:<digest>   the workers that have run the application
STRING catalog-sequence           the last sequence number
]]
--- @import catalog/lib/versions as catalog

local applications_key = KEYS[1] .. 'catalog-applications'
local manifests_key = KEYS[1] .. 'catalog-manifests'
local sequence_key = KEYS[1] .. 'catalog-sequence'
-- This write comes first because Redis allows it even at maxmemory. Once a script has written,
-- Redis accepts all of its later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')

-- Returns the digests of the running applications that the worker has yet to check for name
-- conflicts. Deletes the applications that no worker runs any more.
local function find_unchecked()
  local unchecked = {}
  local newer = redis.call('ZRANGE', applications_key, '(' .. ARG.last_sequence, '+inf', 'BYSCORE')
  for _, digest in ipairs(newer) do
    local workers_key = KEYS[1] .. 'catalog-workers:' .. digest
    -- A worker that reloads its code must not conflict with its own previous code.
    redis.call('SREM', workers_key, ARG.worker)
    if catalog.is_live(digest) then
      unchecked[#unchecked + 1] = digest
    else
      redis.call('ZREM', applications_key, digest)
      redis.call('HDEL', manifests_key, digest)
      redis.call('UNLINK', workers_key)
    end
  end
  return unchecked
end

-- Skip the check for name conflicts if other workers already run this application. It was checked
-- when it was registered, and every later application was checked against it.
if not catalog.is_live(ARG.digest) then
  local unchecked = find_unchecked()
  if #unchecked > 0 then return { tonumber(redis.call('GET', sequence_key)) or 0, unchecked } end
  redis.call('ZADD', applications_key, redis.call('INCR', sequence_key), ARG.digest)
  redis.call('HSET', manifests_key, ARG.digest, ARG.manifest)
end
catalog.add_worker(ARG.digest, ARG.worker)
return { 0, {} }
