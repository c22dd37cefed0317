--[[
shards/backlog_share: reads or changes how much of a queue's capacity this shard may use.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  action    "read" changes nothing. "freeze" shrinks the shard's share to what it uses now.
                   "grant" sets the share to `tasks` and `bytes`
ARGV[2]  queue     the queue name
ARGV[3]  version   identifies one rebalancing. For "freeze", it must be higher than every shard's
                   version. For "grant", pass the same value again
ARGV[4]  tasks     the number of tasks to grant
ARGV[5]  bytes     the number of bytes to grant

Returns  {version, tasks, bytes, high, low, max_bytes}. `version` is the share's version before this
         call. `tasks` and `bytes` measure this shard's backlog. The last three values are the size
         limits of the whole queue (see tasks/lib/queue).
         {} if another caller is rebalancing, in which case nothing was changed.

To rebalance the shares, a client freezes all shards, and then divides the free capacity among them.
If another client freezes the shards meanwhile, the first client's remaining grants are rejected. So
the shares never add up to more than the capacity. Shard 0 is frozen first and granted last. In
between, it rejects other callers for up to a second, so that they do not keep interrupting each
other.
]]
--- @guard use_reserve_if_asked from lib/reserve
--- @import now from lib/clock
--- @import get_share, set_share from shards/lib/backlog_share
--- @import backlog_of from tasks/lib/backlog
--- @import get_queue_settings from tasks/lib/queue

local LOCK_MS = 1000
local action = ARG.action
local name = ARG.queue
local version = tonumber(ARG.version)
local share = get_share(name) or { version = 0, locked_until = 0 }
local settings = get_queue_settings(name)
local tasks, bytes = backlog_of(name)
tasks = math.max(0, tasks)
bytes = math.max(0, bytes)
if action == 'freeze' then
  local is_locked = share.locked_until > now and share.locked_until <= now + LOCK_MS
  if is_locked or version <= share.version then return {} end
  -- Only shard 0, whose key prefix ends with ".0}:", is locked against other callers.
  set_share(name, version, tasks, bytes, string.sub(KEYS[1], -4) == '.0}:' and now + LOCK_MS or 0)
elseif action == 'grant' then
  if version ~= share.version then return {} end
  set_share(name, version, ARG.tasks, ARG.bytes, 0)
end
return { share.version, tasks, bytes, settings.high, settings.low, settings.max_bytes }
