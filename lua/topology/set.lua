--[[
topology/set: changes the topology of the agents, if it is still the version that the caller saw; shard 0 only.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's; "" for an operator
ARGV[2]  nonce     new for every call, the same when a call is repeated after a lost reply
ARGV[3]  expect    the version that must be current, 0 for none; "" for any
ARGV[4]  text      the topology, JSON; "" deletes it
ARGV[5]  who       who decides, on one line
ARGV[6]  why       text on one line
ARGV[7]  summary   the topology in a few words, for the event

Returns  {done, version}
         done      1 it is set, by this call or already; 0 another version is current
         version   the current one

HASH topology holds v, at (ms), who, why and text; LIST topology:past the last 32 versions, newest first, each
"<v> <at> <who>", why and text on three lines. The version grows even when a topology is deleted, so that everybody
with an old one notices.
]]
--- @include lib/clock
--- @include lib/epoch
--- @include lib/event
--- @include lib/leader_event
local HISTORY_MAX, REMEMBERED_MS = 32, 60000
local key, history_key, nonce_key = KEYS[1] .. 'topology', KEYS[1] .. 'topology:past',
  KEYS[1] .. 'event-nonce:topology:' .. ARGV[2]
-- first, as Redis allows it at maxmemory: operators can act when Redis is full
redis.call('PERSIST', key)
local refused = stale_epoch_error(ARGV[1])
if refused then return refused end
local previous = redis.call('GET', nonce_key)
if previous then return { 1, tonumber(previous) } end

local version = tonumber(redis.call('HGET', key, 'v') or '0') or 0
if ARGV[3] ~= '' and tonumber(ARGV[3]) ~= version then return { 0, version } end
if (redis.call('HGET', key, 'text') or '') == ARGV[4] then return { 1, version } end

version = version + 1
local at = string.format('%.0f', now)
redis.call('HSET', key, 'v', version, 'at', at, 'who', ARGV[5], 'why', ARGV[6], 'text', ARGV[4])
redis.call('LPUSH', history_key, version .. ' ' .. at .. ' ' .. ARGV[5] .. '\n' .. ARGV[6] .. '\n' .. ARGV[4])
redis.call('LTRIM', history_key, 0, HISTORY_MAX - 1)
redis.call('SET', nonce_key, version, 'PX', REMEMBERED_MS)
local why = ARGV[6] ~= '' and ': ' .. ARGV[6] or ''
add_leader_event(ARGV[1] ~= '' and ARGV[1] or '0', 'topology-changed', 'topology',
  'version ' .. version .. ', ' .. ARGV[7] .. ', by ' .. ARGV[5] .. why)
return { 1, version }
