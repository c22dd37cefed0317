--[[
plans/compare_digest: checks that clients that have read the same edits have the same plan.

KEYS[1]  root       prefix of every key of the shard

ARGV[1]  name       the plan name
ARGV[2]  position   the stream ID up to which the caller has read. The caller must have no unsent
                    edits
ARGV[3]  digest     a hash of the caller's copy of the plan
ARGV[4]  by         the caller's name, for the event

Returns  1 if the digest differs from the first digest that was reported for this position
         0 if it matches, if it is the first digest, or if the stream has newer edits

The first difference at a position emits the event plan-diverged.
]]
--- @guard use_reserve_if_asked from lib/reserve
--- @import last_position, load_plan from plans/lib/plan

local plan = load_plan(ARG.name)
if not plan.id or last_position(plan) ~= ARG.position then return 0 end
if plan.digest_position ~= ARG.position or not plan.digest then
  -- stylua: ignore
  redis.call(
    'HSET', plan.key,
    'digest_position', ARG.position,
    'digest', ARG.digest,
    'digest_by', ARG.by
  )
  return 0
end
if plan.digest == ARG.digest then return 0 end
if plan.digest_reported ~= ARG.position then
  redis.call('HSET', plan.key, 'digest_reported', ARG.position)
  local first = (plan.digest_by or '?') .. ' has ' .. string.sub(plan.digest, 1, 12)
  local second = ARG.by .. ' has ' .. string.sub(ARG.digest, 1, 12)
  local event = 'plan-diverged - - ' .. first .. ', ' .. second .. '\n' .. ARG.name
  local key = KEYS[1] .. 'events'
  redis.pcall('XADD', key, 'MAXLEN', '~', 'TASKS.EVENT_ENTRIES_MAX', '*', ENTRY_FIELD.EVENTS, event)
  redis.pcall('HINCRBY', KEYS[1] .. 'counters', 'event plan-diverged', 1)
end
return 1
