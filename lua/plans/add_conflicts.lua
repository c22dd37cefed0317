--[[
plans/add_conflicts: stores those conflicts of a plan that no replica has reported yet.

KEYS[1]  root       prefix of every key of the shard

ARGV[1]  name       the plan
ARGV[2]  id         its id
ARGV[3]  base       the id of the snapshot that the caller has; after a trim nothing is stored
ARGV[4...]            at most 100 conflicts, each: a hash of its id, JSON

Returns  nothing

The newest 1,000 are kept, in at most 400 KB. Their ids are kept longer, for this generation and the next: before
a trim, all that can still be found are reported again.
The 101st conflict of a minute is the event plan-conflicts-frequent.
]]
--- @include plans/lib/plan
--- @include lib/event
local KEPT, KEPT_BYTES, IDS_MAX, FREQUENT = 1000, 400000, 100000, 100
if plan.id ~= ARG.id or (plan.snapshot or '') ~= ARG.base then return nil end
local list, ids =
  KEYS[1] .. 'plan-conflicts:' .. ARG.name, KEYS[1] .. 'plan-conflict-ids:' .. ARG.name
if redis.call('SCARD', ids) >= IDS_MAX then return nil end
local bytes, length, added = plan_number('conflict_bytes'), 0, 0
for at = 4, #ARGV, 2 do
  if
    redis.call('SADD', ids, ARGV[at]) == 1
    and redis.call('SISMEMBER', KEYS[1] .. 'plan-old-conflict-ids:' .. ARG.name, ARGV[at]) == 0
  then
    length, bytes, added = redis.call('RPUSH', list, ARGV[at + 1]), bytes + #ARGV[at + 1], added + 1
    redis.pcall(
      'HINCRBY',
      KEYS[1] .. 'counters',
      'conflict ' .. (string.match(ARGV[at + 1], '"kind":"([%l-]+)"') or ''),
      1
    )
  end
end
if added == 0 then return nil end
while length > KEPT or (bytes > KEPT_BYTES and length > added) do
  length, bytes = length - 1, bytes - #redis.call('LPOP', list)
end
local since, recent = plan_number('conflicts_since'), plan_number('conflicts_recent')
if math.abs(now - since) >= 60000 then
  since, recent = now, 0
end
redis.call(
  'HSET',
  plan_key,
  'conflict_bytes',
  whole(bytes),
  'conflicts',
  whole(plan_number('conflicts') + added),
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
    'e',
    'plan-conflicts-frequent - - more than 100 in a minute\n' .. ARG.name
  )
end
return nil
