--[[
plans/record_snapshot: limits how many plan snapshots are kept in the agents' memory.

Each snapshot is one memory entry. The script registers a new snapshot, and returns the old
snapshots that exceed the limits below. Call it on shard 0.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  row       the new snapshot as "<memory entry> <plan> <bytes>", or "" to add none
ARGV[2]  per_plan  how many snapshots of one plan are kept
ARGV[3]  kept_max  how many snapshots are kept in total
ARGV[4]  room      the maximum total size of all snapshots, in bytes
ARGV[5...] forgotten  rows whose memory entries the caller has deleted

Returns  a list of up to 100 rows that exceed the limits. The caller deletes their memory entries,
         and then calls again with these rows as `forgotten`.

A row stays until its entry is reported as deleted. So if a caller dies, the next caller completes
its work. The newest snapshot is always kept, and each plan's newest snapshot is removed last.
]]
local key = KEYS[1] .. 'memory:plan-snapshots'
local SURPLUS_MAX = 100
local per_plan = tonumber(ARG.per_plan)
local kept_max = tonumber(ARG.kept_max)
local room = tonumber(ARG.room)
for at = ARG_INDEX.forgotten, #ARGV do
  redis.call('ZREM', key, ARGV[at])
end
if ARG.row ~= '' then
  local last = tonumber(redis.call('ZRANGE', key, -1, -1, 'WITHSCORES')[2] or 0) or 0
  redis.call('ZADD', key, 'NX', string.format('%.0f', last + 1), ARG.row)
end

-- Groups the snapshot rows by age within their plan. The first returned list has every plan's
-- newest snapshot, the second has every plan's second newest, and so on.
local function rows_by_rank()
  local by_rank, counts = {}, {}
  for _, row in ipairs(redis.call('ZREVRANGE', key, 0, 2 * kept_max)) do
    local plan = string.match(row, ' (%S+)') or ''
    local rank = (counts[plan] or 0) + 1
    counts[plan] = rank
    by_rank[rank] = by_rank[rank] or {}
    table.insert(by_rank[rank], row)
  end
  return by_rank
end

local surplus = {}
local kept = 0
for rank, rows in ipairs(rows_by_rank()) do
  for _, row in ipairs(rows) do
    room = room - tonumber(string.match(row, ' (%d+)$') or 0)
    kept = kept + 1
    if kept > 1 and (rank > per_plan or kept > kept_max or room < 0) then
      table.insert(surplus, row)
    end
    if #surplus == SURPLUS_MAX then return surplus end
  end
end
return surplus
