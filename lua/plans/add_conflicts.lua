--[[
plans/add_conflicts: stores those conflicts of a plan that no replica has reported yet.

KEYS[1]  root       prefix of every key of the shard

ARGV[1]  name       the plan
ARGV[2]  id         its id
ARGV[3]  base       the id of the snapshot that the caller has; after a trim nothing is stored
ARGV[4...] conflicts  at most 100, each: a hash of its id, JSON

Returns  nothing

The newest 1,000 are kept, in at most 400 KB. Their ids are kept longer, for this generation and the next: before
a trim, all that can still be found are reported again.
The 101st conflict of a minute is the event plan-conflicts-frequent.
]]
--- @include plans/lib/plan
--- @include lib/event
local plan = load_plan(ARG.name)
local KEPT, KEPT_BYTES, IDS_MAX, FREQUENT = 1000, 400000, 100000, 100
if plan.id ~= ARG.id or (plan.snapshot or '') ~= ARG.base then return nil end
local list, ids =
  KEYS[1] .. 'plan-conflicts:' .. ARG.name, KEYS[1] .. 'plan-conflict-ids:' .. ARG.name
if redis.call('SCARD', ids) >= IDS_MAX then return nil end
local bytes, length, added = plan_number(plan, 'conflict_bytes'), 0, 0
local old_ids = KEYS[1] .. 'plan-old-conflict-ids:' .. ARG.name
for at = ARG_INDEX.conflicts, #ARGV, 2 do
  local id, conflict = ARGV[at], ARGV[at + 1]
  local is_new = redis.call('SADD', ids, id) == 1
  if is_new and redis.call('SISMEMBER', old_ids, id) == 0 then
    length, bytes, added = redis.call('RPUSH', list, conflict), bytes + #conflict, added + 1
    local kind = string.match(conflict, '"kind":"([%l-]+)"') or ''
    redis.pcall('HINCRBY', KEYS[1] .. 'counters', 'conflict ' .. kind, 1)
  end
end
if added == 0 then return nil end
while length > KEPT or (bytes > KEPT_BYTES and length > added) do
  length, bytes = length - 1, bytes - #redis.call('LPOP', list)
end
local since, recent = plan_number(plan, 'conflicts_since'), plan_number(plan, 'conflicts_recent')
if math.abs(now - since) >= 60000 then
  since, recent = now, 0
end
redis.call(
  'HSET',
  plan.key,
  'conflict_bytes',
  whole(bytes),
  'conflicts',
  whole(plan_number(plan, 'conflicts') + added),
  'conflicts_since',
  whole(since),
  'conflicts_recent',
  whole(recent + added)
)
if recent <= FREQUENT and recent + added > FREQUENT then
  redis.pcall(
    'XADD',
    KEYS[1] .. 'events',
    'MAXLEN',
    '~',
    EVENT_ENTRIES_MAX,
    '*',
    ENTRY_FIELD.EVENTS,
    'plan-conflicts-frequent - - more than 100 in a minute\n' .. ARG.name
  )
end
return nil
