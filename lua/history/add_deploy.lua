--[[
history/add_deploy: records a deploy if a worker has loaded a new release.
Call it only on shard 0.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  agents    identifies the agents that the worker runs
ARGV[2]  release   the worker's release name

Returns  1 if a deploy was recorded, otherwise 0

HASH releases stores the latest release per set of agents, so that worker groups running different
code are not mistaken for deploys. LIST deploys contains "<ms> <release>" for the last DEPLOYS_MAX
deploys, newest first.

coordq/work/tasks/history/model.py parses the entries of LIST deploys by position.
]]
--- @import now_text from lib/clock

local DEPLOYS_MAX = 200
local RELEASES_MAX = 1000
local releases_key = KEYS[1] .. 'releases'
local deploys_key = KEYS[1] .. 'deploys'
if redis.call('HGET', releases_key, ARG.agents) == ARG.release then return 0 end
-- This no-op write lets the script keep writing at maxmemory, which is safe as both keys are
-- capped.
redis.call('PERSIST', releases_key)
if redis.call('HLEN', releases_key) >= RELEASES_MAX then redis.call('UNLINK', releases_key) end
redis.call('HSET', releases_key, ARG.agents, ARG.release)

-- Skip a release that is already the latest deploy. Each worker group reports the same release when
-- the deploy reaches it.
local latest = string.match(redis.call('LINDEX', deploys_key, 0) or '', ' (.*)')
if latest == ARG.release then return 0 end
redis.call('LPUSH', deploys_key, now_text .. ' ' .. ARG.release)
redis.call('LTRIM', deploys_key, 0, DEPLOYS_MAX - 1)
return 1
