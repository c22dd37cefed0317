--[[
plans/lib/plan: reads the record of a plan, and appends to its stream.

A plan is stored as a snapshot, plus a stream of the edits made since. Each client has its own copy
of the plan, called a *replica*, and sends its edits in batches, called *deltas*. When the stream
grows too large, it is *sealed* against further deltas. One replica then *trims* the plan: it writes
a new snapshot, which replaces the old snapshot and the stream.

HASH plan:<name> has these fields:

  id                    a unique ID, which tells the plan from a deleted one of the same name
  created, updated      times in milliseconds
  tenant, job           those of the handler that created the plan, which is erased with them
  generation            how many times the plan was trimmed
  snapshot              the snapshot's ID; missing before the first trim
  size                  the snapshot's size in bytes
  edits, bytes          the number and size of the edits in the stream
  trim_after            the number of edits at which the stream is sealed
  window                see plans/create
  sealed                set while the stream accepts no deltas, until a trim replaces it
  trimmer               the ID of the snapshot that is being written
  trim_until            when another replica may take over the trim
  order_version         counts the deltas that can make a ready item wait, see plan_tasks/start_task
  has_tenant            set once the plan or an item has run for a tenant. Restricted tokens may
                        then neither read nor edit the plan
  retention, finished_at  see plans/lib/expiry
  digest...             see plans/compare_digest
  conflict...           see plans/add_conflicts

A position is the id of a stream entry. It ends with the time in microseconds, so that a server
which lost entries in a failover does not reuse their positions.
]]
--- @import now, now_us from lib/clock

local CONFLICT_IDS_MAX = 100000
local TRIM_LEASE_MS = 3000

-- Returns a plan's fields, plus `key` and `deltas_key`. `id` is nil if the plan does not exist.
local function load_plan(name)
  local key = KEYS[1] .. 'plan:' .. name
  local plan = {}
  local fields = redis.call('HGETALL', key)
  for at = 1, #fields, 2 do
    plan[fields[at]] = fields[at + 1]
  end
  plan.key = key
  plan.deltas_key = KEYS[1] .. 'plan-deltas:' .. name
  return plan
end

local function whole(number)
  return string.format('%.0f', number)
end

-- Returns a numeric field of the plan, or the default if the field is missing or corrupt.
local function plan_number(plan, field, default)
  local number = tonumber(plan[field] or '')
  if number and number >= 0 and number < 2 ^ 53 then return math.floor(number) end
  return default or 0
end

local function last_position(plan)
  local entry = redis.call('XREVRANGE', plan.deltas_key, '+', '-', 'COUNT', 1)[1]
  return entry and entry[1] or '0-0'
end

local function append_delta(plan, last, delta)
  local number = math.max(now, tonumber(string.match(last, '^%d+')) + 1)
  local stream_id = whole(number) .. '-' .. whole(now_us)
  return redis.call('XADD', plan.deltas_key, stream_id, DELTA_FIELD.DELTA, delta)
end

return {
  CONFLICT_IDS_MAX = CONFLICT_IDS_MAX,
  TRIM_LEASE_MS = TRIM_LEASE_MS,
  load_plan = load_plan,
  whole = whole,
  plan_number = plan_number,
  last_position = last_position,
  append_delta = append_delta,
}
