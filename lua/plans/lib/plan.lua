--[[
plans/lib/plan: the record and the stream of the plan whose name is ARGV[1].

A plan is a snapshot and a stream of the deltas that were made on it. HASH plan:<name> has:

  id                    differs from that of a deleted plan of the same name
  created, updated      in milliseconds
  generation            how often it was trimmed
  snapshot, size        the id of the snapshot (missing before the first trim), and its bytes
  edits, bytes          what the stream holds
  trim_after            after so many edits the stream is sealed
  window                see plans/create
  sealed                exists while the stream takes nothing, until a trim replaces it
  trimmer, trim_until   the id of the snapshot that is being made, and when another replica may try
  digest...             see plans/compare_digest
  conflict...           see plans/add_conflicts

A position is the id of a stream entry. It ends with the time in microseconds, so that a server which lost
entries in a failover does not give their positions to others.
]]
--- @include lib/clock
local plan_key, deltas_key = KEYS[1] .. 'plan:' .. ARGV[1], KEYS[1] .. 'plan-deltas:' .. ARGV[1]
local TRIM_LEASE_MS = 3000
local plan, plan_fields = {}, redis.call('HGETALL', plan_key)
for at = 1, #plan_fields, 2 do
  plan[plan_fields[at]] = plan_fields[at + 1]
end

local function whole(number)
  return string.format('%.0f', number)
end

-- A number of the record; a damaged one counts as missing.
local function plan_number(field, default)
  local number = tonumber(plan[field] or '')
  return number and number >= 0 and number < 2 ^ 53 and math.floor(number) or default or 0
end

local function last_position()
  local entry = redis.call('XREVRANGE', deltas_key, '+', '-', 'COUNT', 1)[1]
  return entry and entry[1] or '0-0'
end

local function append_delta(last, delta)
  local number = math.max(now, tonumber(string.match(last, '^%d+')) + 1)
  return redis.call('XADD', deltas_key, whole(number) .. '-' .. whole(now_us), 'd', delta)
end
