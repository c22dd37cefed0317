--[[
plans/exchange: stores a client's new edits to a plan, and returns the edits that it has not read.

A replica is a client's copy of the plan, and a delta is a batch of its edits. plans/lib/plan
explains positions, snapshots and sealed streams.

KEYS[1]  root       prefix of every key of the shard

ARGV[1]  name       the plan name
ARGV[2]  id         the plan ID, or "" if the caller does not know it yet
ARGV[3]  base       the ID of the snapshot on which the caller's copy of the plan is based
ARGV[4]  after      the position up to which the caller has read
ARGV[5]  known      the newest position that the caller has seen, used to detect data loss
ARGV[6]  delta      the delta to append, or "" to only read
ARGV[7]  edits      how many edits the delta has
ARGV[8]  reorders   1 if the delta reopens an item or changes its dependencies (`after`), else 0
ARGV[9]  follows    1 if the delta only updates items to match the states of their tasks, or 0 for a
                    real edit, which cancels the plan's expiry
ARGV[10] events     the delta's events, one on each line; see plan_tasks/lib/item_events

Returns  {"deleted"} or {"missing"} if the plan does not exist. Otherwise:
         {status, id, generation, snapshot, size, sealed, last, read, {delta, ...}}
         The values from `id` to `sealed` (1 or 0) are fields of the plan. `last` is the stream's
         newest position, and `read` is the position at which the returned page of deltas ends.
         `status` is one of:
         "stored"   the delta is in the stream
         "read"     nothing was stored, because `delta` is empty or the stream is sealed
         "trimmed"  the plan's snapshot is no longer `base`
         "lost"     Redis has lost the entry at `known`
         In the last two cases, nothing is stored, and the page begins at the start of the stream.

A retried call finds its own delta in the page and stores nothing. If the delta lies beyond the
page, the call stores a duplicate, which replicas ignore.
]]
--- @guard layout_error from lib/layout
--- @import now from lib/clock
--- @import read_only_error from lib/read_only
--- @import plan_tasks/lib/item_events as item_events
--- @import note_plan_change from plan_tasks/lib/plan_changed
--- @import append_delta, last_position, load_plan, plan_number, whole from plans/lib/plan

local plan = load_plan(ARG.name)
local PAGE_ENTRIES = 256
local PAGE_BYTES = 262144
local STREAM_BYTES = 2097152
local TRIM_AFTER = 5000
if plan.id ~= ARG.id then
  if redis.call('EXISTS', KEYS[1] .. 'plan-deleted:' .. ARG.id) == 1 then return { 'deleted' } end
  if not plan.id then return { 'missing' } end
end
local last = last_position(plan)

-- Returns why the caller must read the stream from its start, or nil.
local function reason_to_restart()
  if (plan.snapshot or '') ~= ARG.base then return 'trimmed' end
  if ARG.known == last or ARG.known == PLANS.START then return nil end
  if #redis.call('XRANGE', plan.deltas_key, ARG.known, ARG.known) == 0 then return 'lost' end
  return nil
end

-- Returns the deltas after `position` except the caller's own, the position reached, and whether
-- the caller's own delta was found.
local function read_page(position, own_delta)
  local AT_ONCE = 4 -- Read few entries at a time, because they may be large.
  local page = {}
  local entries = 0
  local bytes = 0
  local has_own = false
  while position ~= last and entries < PAGE_ENTRIES and bytes < PAGE_BYTES do
    local read = redis.call('XRANGE', plan.deltas_key, '(' .. position, '+', 'COUNT', AT_ONCE)
    for _, entry in ipairs(read) do
      local id, fields = unpack(entry)
      local delta = fields[2]
      position = id
      bytes = bytes + #delta
      if delta ~= '' and delta == own_delta then
        has_own = true
      elseif delta ~= '' then
        page[#page + 1] = delta
      end
    end
    entries = entries + AT_ONCE
  end
  return page, position, has_own
end

-- Appends a batch of edits to the plan's stream, and returns its stream ID. If the stream has grown
-- too large, closes it to further edits until a client compacts it into a snapshot.
local function store_delta(delta)
  local position = append_delta(plan, last, delta)
  local edits = plan_number(plan, 'edits') + tonumber(ARG.edits)
  local bytes = plan_number(plan, 'bytes') + #delta
  redis.call('HSET', plan.key, 'edits', whole(edits), 'bytes', whole(bytes), 'updated', whole(now))
  local bytes_max = math.max(STREAM_BYTES, plan_number(plan, 'size'))
  if edits >= plan_number(plan, 'trim_after', TRIM_AFTER) or bytes >= bytes_max then
    plan.sealed = '1'
    redis.call('HSET', plan.key, 'sealed', '1')
  end
  return position
end

-- Notifies the plan's driver of an edit, and cancels the plan's expiry. The expiry is kept if the
-- edit only updates items to match the states of their tasks.
local function note_edit()
  if ARG.reorders == '1' then redis.pcall('HINCRBY', plan.key, 'order_version', 1) end
  note_plan_change(ARG.name)
  for event in string.gmatch(ARG.events, '[^\n]+') do
    item_events.add(ARG.name, event)
  end
  if plan.finished_at and ARG.follows == '0' then redis.call('HDEL', plan.key, 'finished_at') end
end

local function reply(status, page, position)
  return {
    status,
    plan.id,
    plan_number(plan, 'generation'),
    plan.snapshot or '',
    plan_number(plan, 'size'),
    plan.sealed and 1 or 0,
    last,
    position,
    page,
  }
end

local reason = reason_to_restart()
if reason then return reply(reason, read_page(PLANS.START, '')) end
local page, position, has_own = read_page(ARG.after, ARG.delta)
if has_own then return reply('stored', page, position) end
if ARG.delta == '' or plan.sealed then return reply('read', page, position) end
local refused = read_only_error()
if refused then return refused end
local has_read_all = position == last
last = store_delta(ARG.delta)
note_edit()
if has_read_all then position = last end
return reply('stored', page, position)
