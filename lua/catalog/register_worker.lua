--[[
catalog/register_worker: records that a worker runs a version of an agent.

KEYS[1]  root      prefix of every key of shard 0

ARGV[1]  version   a digest of the agent's task declarations
ARGV[2]  agent     the agent name
ARGV[3]  worker    the worker's name

Returns  {stored, {stopped version, ...}}
         stored    how many of this version's tasks are already in the catalog. The worker adds
                   missing tasks with catalog/add_tasks.
         stopped   other versions of the agent, which no worker runs any more
]]
--- @import now from lib/clock
--- @import catalog/lib/versions as catalog

local SAMPLE_SIZE = 50
local agent_key = KEYS[1] .. 'catalog-agent:' .. ARG.agent

-- A version becomes the newest only if no worker was running it. Otherwise, restarting one old
-- worker during a deploy would make the old version the newest.
local is_new = not catalog.is_live(ARG.version)
catalog.add_worker(ARG.version, ARG.worker)
redis.call('SADD', agent_key, ARG.version)
if is_new then
  local versions_key = KEYS[1] .. 'catalog-versions'
  -- The new version must sort last even if the clock has moved backwards.
  local newest_ms = tonumber(redis.call('ZRANGE', versions_key, -1, -1, 'WITHSCORES')[2]) or 0
  redis.call('ZADD', versions_key, string.format('%.0f', math.max(now, newest_ms + 1)), ARG.version)
end

local stopped = {}
for _, version in ipairs(redis.call('SRANDMEMBER', agent_key, SAMPLE_SIZE)) do
  if version ~= ARG.version then
    -- With --reload, this worker may have run another version until now. Remove it from that
    -- version.
    redis.call('SREM', KEYS[1] .. 'catalog-workers:' .. version, ARG.worker)
    if not catalog.is_live(version) then stopped[#stopped + 1] = version end
  end
end
return { redis.call('HLEN', KEYS[1] .. 'catalog-tasks:' .. ARG.version), stopped }
