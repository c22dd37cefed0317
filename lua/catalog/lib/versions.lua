--[[
catalog/lib/versions: tracks which versions of each agent's code declare which tasks.

A version is identified by a digest of everything that the agent declares. These keys make up the
catalog, and exist only on shard 0:

HASH catalog                     task name -> its versions, separated by spaces, oldest first
HASH catalog-tasks:<version>     task name -> JSON with its agent and options
HASH catalog-schemas:<version>   task name -> JSON with its description and schemas
SET  catalog-workers:<version>   the workers that have run the version; some may have stopped
SET  catalog-agent:<agent>       the versions of an agent
ZSET catalog-versions            version -> when it last went from no workers to one, in ms
]]
local catalog = {}

-- Returns the agent versions that declare a task name, oldest first.
function catalog.versions_of(name)
  local versions = {}
  for version in string.gmatch(redis.call('HGET', KEYS[1] .. 'catalog', name) or '', '%x+') do
    versions[#versions + 1] = version
  end
  return versions
end

-- Returns whether any live worker runs this version of an agent.
function catalog.is_live(version)
  -- Try a small sample first, since it almost always contains a live worker.
  for _, sample_size in ipairs({ 5, 1000 }) do
    local workers = redis.call('SRANDMEMBER', KEYS[1] .. 'catalog-workers:' .. version, sample_size)
    for i, worker in ipairs(workers) do
      workers[i] = KEYS[1] .. 'worker:' .. worker
    end
    if #workers > 0 and redis.call('EXISTS', unpack(workers)) > 0 then return true end
    if #workers < sample_size then return false end
  end
  return false
end

-- Records that a worker runs a version, and forgets some of the workers that have stopped.
function catalog.add_worker(version, worker)
  local SAMPLE_SIZE = 50
  local workers_key = KEYS[1] .. 'catalog-workers:' .. version
  -- Start with a deletion, which is allowed at maxmemory. Once a script has written, Redis accepts
  -- all of its later writes.
  redis.call('SREM', workers_key, worker)
  for _, other in ipairs(redis.call('SRANDMEMBER', workers_key, SAMPLE_SIZE)) do
    if redis.call('EXISTS', KEYS[1] .. 'worker:' .. other) == 0 then
      redis.call('SREM', workers_key, other)
    end
  end
  redis.call('SADD', workers_key, worker)
end

-- Removes a task name from an agent version in the catalog. Removes the version too if that was its
-- last task.
function catalog.remove(version, name)
  local tasks_key = KEYS[1] .. 'catalog-tasks:' .. version
  local agent = string.match(redis.call('HGET', tasks_key, name) or '', '"agent":"([^"]*)"')
  redis.call('HDEL', tasks_key, name)
  redis.call('HDEL', KEYS[1] .. 'catalog-schemas:' .. version, name)
  if redis.call('EXISTS', tasks_key) == 0 then
    redis.call('UNLINK', KEYS[1] .. 'catalog-workers:' .. version)
    redis.call('ZREM', KEYS[1] .. 'catalog-versions', version)
    redis.call('SREM', KEYS[1] .. 'catalog-agent:' .. (agent or ''), version)
  end

  local others = {}
  for _, other in ipairs(catalog.versions_of(name)) do
    if other ~= version then others[#others + 1] = other end
  end
  if #others == 0 then
    redis.call('HDEL', KEYS[1] .. 'catalog', name)
  else
    redis.call('HSET', KEYS[1] .. 'catalog', name, table.concat(others, ' '))
  end
end

return catalog
