--[[
tasks/lib/tenant_fairness: lets tenants take turns at a ready list, by stride scheduling.

Each tenant has its own ready list, <priority><route>~<tenant>; see tasks/lib/ready_lists. The
shared prefix <priority><route>~ is called the *fair list*. It represents all these lists in the
queue's index. Its score there comes from the first task of the tenant whose turn is next.

  ZSET fair:<queue>:<fair list>  the tenants that have tasks there, scored by their pass
  HASH tenants                   the weight of every known tenant
  HASH weights:<queue>           weights that apply to one queue only

A tenant's *pass* is its virtual time, and the tenant with the lowest pass is next. Each turn takes
one entry, and adds the tenant's stride, 1 / weight, to its pass. So a tenant of weight 2 gets twice
as many turns as one of weight 1. A tenant that arrives or returns starts one stride behind the
tenant that is next. So an idle tenant saves up no turns, and needs no stored pass.

A call that takes n tasks reads the first n tenants once, and takes all tasks of one tenant in one
command. The order is the same as with n calls for one task each. A turn may yield no task, because
the entry was stale or a limit rejected the task. Such a turn still counts during the call, so that
other tenants get their turns. The turn is refunded afterwards, but refunds never put a tenant more
than OWED_MAX turns ahead.

In a queue with the setting `unfair`, a tenant's pass is the time at which its first task became
ready, so the oldest task is next. tasks/set_queue_options rewrites all passes when that setting
changes.

An "owner" is the table that describes a tenant while take_turns hands out its entries:

  queue, fair_list, tenant  identify the tenant's ready list
  pass, stride              as above; the pass includes the turns so far
  length                    the length of the ready list before these turns
  turns                     how many turns it got
  popped                    the entries that were popped for these turns
  handed_out                how many of those entries were added to the result so far
  unused_turns              how many of the turns brought no task
]]
--- @import get_queue_settings from tasks/lib/queue
--- @import rank_list, ready_ms_of from tasks/lib/ready_lists

local OWED_MAX = 16
local fairness = {}
local strides = {} -- Caches each tenant's stride (1 / weight), by queue and tenant.
local has_weights = {} -- Caches, for each queue, whether it overrides any tenant weights.
-- The tenants whose turns yielded no task. return_unused_turns gives those turns back.
local owed_owners = {}

-- Returns the stride, 1 / weight, by which each turn moves a tenant back in line. A missing or
-- invalid weight counts as 1.
function fairness.stride_for(weight)
  local number = tonumber(weight or 1)
  if not number or not (number >= TENANT_WEIGHT.MIN and number <= TENANT_WEIGHT.MAX) then
    return 1
  end
  return 1 / number
end

-- Returns the key of the hash in which a queue overrides tenant weights, or nil if it overrides
-- none.
local function queue_weights_key(queue)
  local queue_key = KEYS[1] .. 'weights:' .. queue
  if has_weights[queue] == nil then has_weights[queue] = redis.call('EXISTS', queue_key) == 1 end
  return has_weights[queue] and queue_key or nil
end

-- Returns the given tenants' stored weights. A queue's own weight overrides the general weight.
function fairness.weights_at(queue, tenants)
  local weights = redis.call('HMGET', KEYS[1] .. 'tenants', unpack(tenants))
  local queue_key = queue_weights_key(queue)
  if not queue_key then return weights end
  for i, weight in ipairs(redis.call('HMGET', queue_key, unpack(tenants))) do
    weights[i] = weight or weights[i]
  end
  return weights
end

-- Returns a tenant's stride (1 / weight) in a queue. An unknown tenant is registered with weight
-- 1.
local function stride_of(queue, tenant)
  local queue_strides = strides[queue] or {}
  strides[queue] = queue_strides
  if not queue_strides[tenant] then
    local weight = redis.call('HGET', KEYS[1] .. 'tenants', tenant)
    local queue_key = queue_weights_key(queue)
    if not weight then redis.call('HSET', KEYS[1] .. 'tenants', tenant, '1') end
    local queue_weight = queue_key and redis.call('HGET', queue_key, tenant)
    queue_strides[tenant] = fairness.stride_for(queue_weight or weight)
  end
  return queue_strides[tenant]
end

-- Formats a tenant's pass (its ZSET score) without losing precision.
function fairness.format_pass(pass)
  return string.format('%.17g', pass)
end

-- Updates the score of `fair_list`, the single entry that represents all tenants' ready lists in
-- the queue's index. The score comes from the first task of the tenant whose turn is next. If
-- that tenant has no tasks, it is removed and the following tenant is used.
function fairness.update_index(queue, fair_list)
  local key = KEYS[1] .. 'fair:' .. queue .. ':' .. fair_list
  while true do
    local tenant = redis.call('ZRANGE', key, 0, 0)[1]
    local first_task = tenant
      and redis.call('LINDEX', KEYS[1] .. 'ready:' .. queue .. ':' .. fair_list .. tenant, 0)
    if first_task or not tenant then return rank_list(queue, fair_list, first_task) end
    redis.call('ZREM', key, tenant)
  end
end

-- Scores a tenant by the time when its first task became ready. This is for queues with tenant
-- fairness off, where the oldest task goes first.
local function set_pass_by_age(queue, fair_list, tenant)
  local key = KEYS[1] .. 'fair:' .. queue .. ':' .. fair_list
  local first_task =
    redis.call('LINDEX', KEYS[1] .. 'ready:' .. queue .. ':' .. fair_list .. tenant, 0)
  if not first_task then return redis.call('ZREM', key, tenant) end
  return redis.call('ZADD', key, fairness.format_pass(ready_ms_of(first_task)), tenant)
end

-- Updates the order of tenants and the queue's index, after the head of a tenant's ready list may
-- have changed.
function fairness.update_tenant(queue, fair_list, tenant)
  if get_queue_settings(queue).unfair then set_pass_by_age(queue, fair_list, tenant) end
  return fairness.update_index(queue, fair_list)
end

-- Resets a tenant's score after tenant fairness was turned on or off for a queue. With fairness
-- on, all tenants start at 0.
function fairness.reset_pass(queue, fair_list, tenant)
  if get_queue_settings(queue).unfair then return set_pass_by_age(queue, fair_list, tenant) end
  return redis.call('ZADD', KEYS[1] .. 'fair:' .. queue .. ':' .. fair_list, 'XX', 0, tenant)
end

-- Adds a tenant to the rotation, normally one turn behind the tenant at the front. If `turn_back`
-- is true, the added tenant ties with the tenant at the front instead.
function fairness.add_tenant(queue, fair_list, tenant, turn_back)
  if get_queue_settings(queue).unfair then
    return fairness.update_tenant(queue, fair_list, tenant)
  end
  local key = KEYS[1] .. 'fair:' .. queue .. ':' .. fair_list
  local first = redis.call('ZRANGE', key, 0, 0, 'WITHSCORES')
  local first_tenant = first[1]
  local pass = tonumber(first[2]) or 0
  if not turn_back then pass = pass + stride_of(queue, tenant) end
  redis.call('ZADD', key, fairness.format_pass(pass), tenant)
  if turn_back or not first_tenant or first_tenant == tenant then
    fairness.update_index(queue, fair_list)
  end
end

-- Moves a tenant to the front of the rotation. Call this when a task returns to the head of the
-- tenant's ready list `list`, so that the task does not wait for a turn twice.
function fairness.return_turn(queue, list)
  local fair_list, tenant = string.match(list, '^([^~]*~)(.*)$')
  if tenant then fairness.add_tenant(queue, fair_list, tenant, true) end
end

-- Orders two tenants as their ZSET does: by score (`pass`), and then by name.
local function comes_before(owner, other)
  return owner.pass < other.pass or owner.pass == other.pass and owner.tenant < other.tenant
end

-- Restores the heap order after the root element was changed or replaced.
local function sift_down(heap)
  local moved = heap[1]
  local index = 1
  while true do
    local child = 2 * index
    if child < #heap and comes_before(heap[child + 1], heap[child]) then child = child + 1 end
    if child > #heap or comes_before(moved, heap[child]) then break end
    heap[index] = heap[child]
    index = child
  end
  heap[index] = moved
end

-- Returns a table for each of the next `amount` tenants. The list is sorted by score, so it is
-- also a valid min-heap.
local function next_tenants(queue, fair_list, amount)
  local key = KEYS[1] .. 'fair:' .. queue .. ':' .. fair_list
  local ranked = redis.call('ZRANGE', key, 0, amount - 1, 'WITHSCORES')
  local heap = {}
  for i = 1, #ranked, 2 do
    heap[#heap + 1] = {
      queue = queue,
      fair_list = fair_list,
      tenant = ranked[i],
      pass = tonumber(ranked[i + 1]),
      turns = 0,
    }
  end
  return heap
end

local function ready_list_key(owner)
  return KEYS[1] .. 'ready:' .. owner.queue .. ':' .. owner.fair_list .. owner.tenant
end

-- Distributes up to `amount` turns among the tenants in `heap`. Each turn takes one task, and a
-- tenant gets no more turns than it has tasks. Returns two lists of tenants: the order of the
-- turns, such as {A, B, A}, and each examined tenant once, such as {A, B}.
local function assign_turns(heap, amount)
  local turns = {}
  local visited = {}
  while #turns < amount and heap[1] do
    local owner = heap[1]
    if not owner.length then
      owner.length = redis.call('LLEN', ready_list_key(owner))
      owner.stride = stride_of(owner.queue, owner.tenant)
      visited[#visited + 1] = owner
    end
    if owner.turns < owner.length then
      turns[#turns + 1] = owner
      owner.turns = owner.turns + 1
      owner.pass = owner.pass + owner.stride
    end
    if owner.turns == owner.length then
      heap[1] = heap[#heap]
      heap[#heap] = nil
    end
    if heap[1] then sift_down(heap) end
  end
  return turns, visited
end

-- Pops one entry from a tenant's ready list for each turn that assign_turns gave the tenant. Also
-- stores the tenants' new scores, which decide who goes next.
local function pop_assigned(queue, fair_list, visited)
  local key = KEYS[1] .. 'fair:' .. queue .. ':' .. fair_list
  local updates = {}
  local emptied = {}
  for _, owner in ipairs(visited) do
    if owner.turns > 0 then
      owner.popped = redis.call('LPOP', ready_list_key(owner), owner.turns)
      owner.handed_out = 0
    end
    if owner.turns == owner.length then
      emptied[#emptied + 1] = owner.tenant
    else
      updates[#updates + 1] = fairness.format_pass(owner.pass)
      updates[#updates + 1] = owner.tenant
    end
  end
  if #emptied > 0 then redis.call('ZREM', key, unpack(emptied)) end
  if #updates > 0 then redis.call('ZADD', key, unpack(updates)) end
end

-- Pops up to `amount` entries across all tenants, oldest first. This is for queues with tenant
-- fairness off.
local function take_oldest(queue, fair_list, amount)
  local key = KEYS[1] .. 'fair:' .. queue .. ':' .. fair_list
  local entries = {}
  while #entries < amount do
    local tenant = redis.call('ZRANGE', key, 0, 0)[1]
    if not tenant then break end
    local entry = redis.call('LPOP', KEYS[1] .. 'ready:' .. queue .. ':' .. fair_list .. tenant)
    if entry then entries[#entries + 1] = entry end
    set_pass_by_age(queue, fair_list, tenant)
  end
  fairness.update_index(queue, fair_list)
  return entries
end

-- Pops up to `amount` entries from the tenants' ready lists, letting the tenants take turns.
-- Returns the entries. If tenant fairness is on, also returns a parallel list of tables that
-- describe each entry's tenant.
function fairness.take_turns(queue, fair_list, amount)
  if get_queue_settings(queue).unfair then return take_oldest(queue, fair_list, amount) end
  local entries = {}
  local owners = {}
  while #entries < amount do
    local heap = next_tenants(queue, fair_list, amount - #entries)
    if #heap == 0 then break end
    local turns, visited = assign_turns(heap, amount - #entries)
    pop_assigned(queue, fair_list, visited)
    for _, owner in ipairs(turns) do
      owner.handed_out = owner.handed_out + 1
      entries[#entries + 1] = owner.popped[owner.handed_out]
      owners[#owners + 1] = owner
    end
  end
  fairness.update_index(queue, fair_list)
  return entries, owners
end

-- Pushes `entry` back to its tenant's ready list, and refunds the tenant's turn. The caller must
-- undo the last turn first, and then call fairness.update_index.
function fairness.undo_turn(owner, entry)
  owner.pass = owner.pass - owner.stride
  redis.call('LPUSH', ready_list_key(owner), entry)
  local key = KEYS[1] .. 'fair:' .. owner.queue .. ':' .. owner.fair_list
  redis.call('ZADD', key, fairness.format_pass(owner.pass), owner.tenant)
end

-- Records that a tenant's turn yielded no task to run, so that return_unused_turns can refund it.
function fairness.note_unused_turn(owner)
  owner.unused_turns = (owner.unused_turns or 0) + 1
  if owner.unused_turns == 1 then owed_owners[#owed_owners + 1] = owner end
end

-- Refunds the tenants' turns that yielded no task to run. Call this at the end of a claim. A
-- refund never puts a tenant more than OWED_MAX turns ahead of all other tenants.
function fairness.return_unused_turns()
  for _, owner in ipairs(owed_owners) do
    local key = KEYS[1] .. 'fair:' .. owner.queue .. ':' .. owner.fair_list
    local pass = tonumber(redis.call('ZSCORE', key, owner.tenant) or nil)
    if pass then
      local first_tenant, first_pass, _, second_pass =
        unpack(redis.call('ZRANGE', key, 0, 1, 'WITHSCORES'))
      local rival_pass = first_pass
      if first_tenant == owner.tenant and second_pass then rival_pass = second_pass end
      local lowest_allowed = math.min(pass, tonumber(rival_pass) - OWED_MAX * owner.stride)
      local lowered = math.max(pass - owner.unused_turns * owner.stride, lowest_allowed)
      redis.call('ZADD', key, fairness.format_pass(lowered), owner.tenant)
      fairness.update_index(owner.queue, owner.fair_list)
    end
  end
  owed_owners = {}
end

return fairness
