--[[
plans/compare_digest: compares a replica's digest with that of the first replica that had read as far.

KEYS[1]  root       prefix of every key of the shard

ARGV[1]  name       the plan
ARGV[2]  position   up to which the caller has read; it has no unsent edits
ARGV[3]  digest     of its state
ARGV[4]  by         its name

Returns  1: they differ | 0: they are equal, it is the first, or the plan has changed since

The first difference at a position is the event plan-diverged.
]]
--- @include lib/plan
--- @include lib/event
if not plan.id or last_position() ~= ARGV[2] then return 0 end
if plan.digest_position ~= ARGV[2] or not plan.digest then
  redis.call('HSET', plan_key, 'digest_position', ARGV[2], 'digest', ARGV[3], 'digest_by', ARGV[4])
  return 0
end
if plan.digest == ARGV[3] then return 0 end
if plan.digest_reported ~= ARGV[2] then
  redis.call('HSET', plan_key, 'digest_reported', ARGV[2])
  redis.pcall('XADD', KEYS[1] .. 'events', 'MAXLEN', '~', EVENT_ENTRIES_MAX, '*', 'e',
    'plan-diverged - - ' .. (plan.digest_by or '?') .. ' has ' .. string.sub(plan.digest, 1, 12) .. ', '
    .. ARGV[4] .. ' has ' .. string.sub(ARGV[3], 1, 12) .. '\n' .. ARGV[1])
  redis.pcall('HINCRBY', KEYS[1] .. 'counters', 'event plan-diverged', 1)
end
return 1
