--[[
work_history/forget: removes the summaries of a task, and leaves a tombstone.

The tombstone hides the task from the results of `memory.past_work`. It also blocks the summary from
being stored later, in case the leading supervisor has not processed the task's end yet.

KEYS[1]  root      prefix of every key of the shard. Call this script only on shard 0

ARGV[1]  nonce     a unique ID that makes this call idempotent
ARGV[2]  id        the task ID
ARGV[3]  version   remove only the summaries up to this version of the task, so that the outcome of
                   a later retry is kept. Pass "" to remove all summaries and leave no tombstone

Returns  1 if a summary was removed or the tombstone is new, else 0
]]
--- @import now_us from lib/clock
--- @import memory/lib/memory as memory

local TOMBSTONES_MAX = 10000
local summaries = KEYS[1] .. 'task-summaries'
local summary_times = KEYS[1] .. 'task-summaries:times'
local tombstones = KEYS[1] .. 'task-summaries:forgotten'
local nonce = ARG.nonce
local id = ARG.id
local version = tonumber(ARG.version)
local changed = memory.earlier_result(nonce)
if changed then return changed end

-- Do this removal first, so that the script also works at maxmemory. Redis rejects a script only if
-- its first write needs memory.
redis.call('ZREMRANGEBYRANK', tombstones, 0, -TOMBSTONES_MAX)
changed = 0
if version then
  changed = redis.call('ZADD', tombstones, memory.whole(now_us), id .. ' ' .. ARG.version)
end
-- HGETALL is cheap enough here, because there are at most 2,000 summaries.
local stored = redis.call('HGETALL', summaries)
for at = 1, #stored, 2 do
  -- A summary is '<ms> ["<task id>", ..., <version>]'.
  local field = stored[at]
  local text = stored[at + 1]
  if
    string.match(text, '^%d+ %["(%w+)"') == id
    and (not version or tonumber(string.match(text, '(%d+)%]$') or 0) <= version)
  then
    redis.call('HDEL', summaries, field)
    redis.call('ZREM', summary_times, field)
    changed = 1
  end
end
memory.keep_result(nonce, changed)
return changed
