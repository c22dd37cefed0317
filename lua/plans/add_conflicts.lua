--[[
plans/add_conflicts: stores a plan's edit conflicts, unless they were already reported.

KEYS[1]  root       prefix of every key of the shard

ARGV[1]  name       the plan name
ARGV[2]  id         the plan ID
ARGV[3]  base       the ID of the snapshot on which the caller's copy of the plan is based; nothing
                    is stored if the plan has a newer snapshot
ARGV[4...] conflicts  at most 100 pairs of a conflict ID's hash and the conflict's JSON

Returns  nothing

The newest 1,000 conflicts are kept, in at most 400 KB. Their IDs are kept to detect duplicates,
until the plan has been trimmed (compacted into a new snapshot) twice. Before a client trims the
plan, it reports all remaining conflicts again. The 101st conflict within a minute emits the event
plan-conflicts-frequent.
]]
--- @guard use_reserve_if_asked from lib/reserve
--- @import now from lib/clock
--- @import CONFLICT_IDS_MAX, load_plan, plan_number, whole from plans/lib/plan

local plan = load_plan(ARG.name)
local KEPT_BYTES = 400000
local FREQUENT = 100
if plan.id ~= ARG.id or (plan.snapshot or '') ~= ARG.base then return nil end
local list = KEYS[1] .. 'plan-conflicts:' .. ARG.name
local ids = KEYS[1] .. 'plan-conflict-ids:' .. ARG.name
if redis.call('SCARD', ids) >= CONFLICT_IDS_MAX then return nil end
local bytes = plan_number(plan, 'conflict_bytes')
local length = 0
local added = 0
local old_ids = KEYS[1] .. 'plan-old-conflict-ids:' .. ARG.name
for at = ARG_INDEX.conflicts, #ARGV, 2 do
  local id, conflict = ARGV[at], ARGV[at + 1]
  local is_new = redis.call('SADD', ids, id) == 1
  if is_new and redis.call('SISMEMBER', old_ids, id) == 0 then
    length = redis.call('RPUSH', list, conflict)
    bytes = bytes + #conflict
    added = added + 1
    local kind = string.match(conflict, '"kind":"([%l-]+)"') or ''
    redis.pcall('HINCRBY', KEYS[1] .. 'counters', 'conflict ' .. kind, 1)
  end
end
if added == 0 then return nil end
while length > PLANS.CONFLICTS_KEPT or (bytes > KEPT_BYTES and length > added) do
  length = length - 1
  bytes = bytes - #redis.call('LPOP', list)
end

-- Adds the new conflicts to the count for the current minute. Emits the event
-- plan-conflicts-frequent when that count first exceeds FREQUENT.
local function count_recent()
  local since = plan_number(plan, 'conflicts_since')
  local before = plan_number(plan, 'conflicts_recent')
  if math.abs(now - since) >= 60000 then
    since = now
    before = 0
  end
  local recent = before + added
  redis.call('HSET', plan.key, 'conflicts_since', whole(since), 'conflicts_recent', whole(recent))
  if before > FREQUENT or recent <= FREQUENT then return end
  local key = KEYS[1] .. 'events'
  local event = 'plan-conflicts-frequent - - more than 100 in a minute\n' .. ARG.name
  redis.pcall('XADD', key, 'MAXLEN', '~', 'TASKS.EVENT_ENTRIES_MAX', '*', ENTRY_FIELD.EVENTS, event)
end

local total = plan_number(plan, 'conflicts') + added
redis.call('HSET', plan.key, 'conflict_bytes', whole(bytes), 'conflicts', whole(total))
count_recent()
return nil
