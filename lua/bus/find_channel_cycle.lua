--[[
bus/find_channel_cycle: records a listener's wait for room in a channel, and looks for a deadlock.

For example, channels A and B are both full, A's listeners wait to publish to B, and B's listeners
wait to publish to A. Neither channel can then drain.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  source    the channel of the message that the listener is handling
ARGV[2]  target    the full channel to which the listener wants to publish

Returns  1 if there is such a cycle of waits from `target` back to `source`, otherwise 0

ZSET bus:room-waits:<source> scores each target by the time at which a listener last waited for it.
A waiting listener calls this script at least every two seconds, and its record is valid for five
seconds. At most 200 waits are read.
]]
--- @guard use_reserve_if_asked from lib/reserve
--- @import now, now_text from lib/clock

local FRESH_MS = 5000
local reads_left = 200
local prefix = KEYS[1] .. 'bus:room-waits:'
local key = prefix .. ARG.source
local fresh_from = string.format('%.0f', now - FRESH_MS)
redis.call('ZADD', key, now_text, ARG.target)
redis.call('PEXPIRE', key, FRESH_MS)
local old = redis.call('ZCOUNT', key, '-inf', fresh_from)
if old > 0 then redis.call('ZREMRANGEBYRANK', key, 0, math.min(old, reads_left) - 1) end
local reached = { ARG.target }
local seen = { [ARG.target] = true }
for _, channel in ipairs(reached) do -- Breadth-first search: the loop appends to this list.
  if channel == ARG.source then
    redis.pcall('HINCRBY', KEYS[1] .. 'counters', 'deadlock channels', 1)
    return 1
  end
  local targets = {}
  if reads_left > 0 then
    targets =
      redis.call('ZRANGEBYSCORE', prefix .. channel, fresh_from, '+inf', 'LIMIT', 0, reads_left)
  end
  for _, target in ipairs(targets) do
    reads_left = reads_left - 1
    if not seen[target] then
      seen[target] = true
      reached[#reached + 1] = target
    end
  end
end
return 0
