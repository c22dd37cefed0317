--[[
tasks/lib/tenant_fairness: lets tenants take turns at a ready list, by stride scheduling.

ZSET fair:<queue>:<priority><route>~ holds the tenants that have tasks there, scored by their pass.
The lowest is next, and each turn adds the tenant's stride, 1 / weight. A tenant that comes (back)
starts one stride behind the first, so it gains nothing by its absence and nothing has to be stored
for it meanwhile. HASH tenants holds the weight of every known tenant, HASH weights:<queue> those
for one queue only. The index ranks the shared list like the list of the tenant that is next.

A call that takes n tasks reads the first n tenants once, and takes all tasks of one tenant in one
command: the order is the same as by n calls for one task each. A turn that brings no task, because
the entry was stale or a limit holds the task back, counts during the call, so that others get
theirs. Then it is given back, up to OWED_MAX turns behind the others.

In a queue with the setting unfair nobody takes turns: the pass of a tenant is the moment of its
first task, so the oldest task is next. tasks/set_queue_options writes all passes anew when that
changes.

Nearly every script includes this and few calls have a tenant, so it is made on first use.
]]
--- @include tasks/lib/queue
--- @include tasks/lib/ready_lists
local function make_fairness()
  local WEIGHT_MIN = 0.001
  local WEIGHT_MAX = 1000
  local OWED_MAX = 16
  local fairness, strides, has_weights, unused = {}, {}, {}, {}

  -- Returns what a turn costs. A stored weight that is missing or invalid counts as 1.
  function fairness.stride_for(weight)
    local number = tonumber(weight or 1)
    if not number or not (number >= WEIGHT_MIN and number <= WEIGHT_MAX) then return 1 end
    return 1 / number
  end

  -- Returns the key of the weights that count at this queue only; nil when there are none.
  local function queue_weights_key(queue)
    local queue_key = KEYS[1] .. 'weights:' .. queue
    if has_weights[queue] == nil then has_weights[queue] = redis.call('EXISTS', queue_key) == 1 end
    return has_weights[queue] and queue_key or nil
  end

  -- Returns the stored weights of some tenants at a queue: its own ones, else the general ones.
  function fairness.weights_at(queue, tenants)
    local weights = redis.call('HMGET', KEYS[1] .. 'tenants', unpack(tenants))
    local queue_key = queue_weights_key(queue)
    for i, weight in ipairs(queue_key and redis.call('HMGET', queue_key, unpack(tenants)) or {}) do
      weights[i] = weight or weights[i]
    end
    return weights
  end

  local function stride_of(queue, tenant)
    local known = strides[queue] or {}
    strides[queue] = known
    if not known[tenant] then
      local weight = redis.call('HGET', KEYS[1] .. 'tenants', tenant)
      local queue_key = queue_weights_key(queue)
      if not weight then redis.call('HSET', KEYS[1] .. 'tenants', tenant, '1') end
      known[tenant] =
        fairness.stride_for(queue_key and redis.call('HGET', queue_key, tenant) or weight)
    end
    return known[tenant]
  end

  function fairness.format_pass(pass)
    return string.format('%.17g', pass)
  end

  -- Ranks the shared list by the first task of the tenant that is next.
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

  -- For queues without turns.
  local function set_pass_by_age(queue, fair_list, tenant)
    local key = KEYS[1] .. 'fair:' .. queue .. ':' .. fair_list
    local first_task =
      redis.call('LINDEX', KEYS[1] .. 'ready:' .. queue .. ':' .. fair_list .. tenant, 0)
    if not first_task then return redis.call('ZREM', key, tenant) end
    return redis.call('ZADD', key, fairness.format_pass(ready_ms_of(first_task)), tenant)
  end

  -- A tenant's list may have another first task.
  function fairness.update_tenant(queue, fair_list, tenant)
    if get_queue_settings(queue).unfair then set_pass_by_age(queue, fair_list, tenant) end
    return fairness.update_index(queue, fair_list)
  end

  -- Tenants of a queue begin to take turns, all from the same pass, or no longer take turns.
  function fairness.reset_pass(queue, fair_list, tenant)
    if get_queue_settings(queue).unfair then return set_pass_by_age(queue, fair_list, tenant) end
    return redis.call('ZADD', KEYS[1] .. 'fair:' .. queue .. ':' .. fair_list, 'XX', 0, tenant)
  end

  -- Lets a tenant take turns, a stride behind the first. With `turn_back`, it is level with it.
  function fairness.add_tenant(queue, fair_list, tenant, turn_back)
    if get_queue_settings(queue).unfair then
      return fairness.update_tenant(queue, fair_list, tenant)
    end
    local key = KEYS[1] .. 'fair:' .. queue .. ':' .. fair_list
    local first = redis.call('ZRANGE', key, 0, 0, 'WITHSCORES')
    local pass = (tonumber(first[2]) or 0) + (turn_back and 0 or stride_of(queue, tenant))
    redis.call('ZADD', key, fairness.format_pass(pass), tenant)
    if turn_back or not first[1] or first[1] == tenant then
      fairness.update_index(queue, fair_list)
    end
  end

  -- A claimed task is ready again: its tenant gets its turn back.
  function fairness.return_turn(queue, list)
    local cut = string.find(list, '~', 1, true)
    if cut then
      fairness.add_tenant(queue, string.sub(list, 1, cut), string.sub(list, cut + 1), true)
    end
  end

  local function comes_before(entry, other)
    return entry.pass < other.pass or entry.pass == other.pass and entry.tenant < other.tenant
  end

  -- Restores the order of a heap whose first entry was changed or replaced.
  local function sift_down(heap)
    local moved = heap[1]
    local at = 1
    while true do
      local child = 2 * at
      if child < #heap and comes_before(heap[child + 1], heap[child]) then child = child + 1 end
      if child > #heap or comes_before(moved, heap[child]) then break end
      heap[at] = heap[child]
      at = child
    end
    heap[at] = moved
  end

  -- Returns the tenants that are next, as a heap; a sorted list already is one.
  local function next_tenants(queue, fair_list, amount)
    local ranked = redis.call(
      'ZRANGE',
      KEYS[1] .. 'fair:' .. queue .. ':' .. fair_list,
      0,
      amount - 1,
      'WITHSCORES'
    )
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

  local function ready_list_key(entry)
    return KEYS[1] .. 'ready:' .. entry.queue .. ':' .. entry.fair_list .. entry.tenant
  end

  -- Gives `amount` turns to tenants. Returns the tenant of each turn, in order, and all that were
  -- looked at.
  local function assign_turns(heap, amount)
    local turns, seen = {}, {}
    while #turns < amount and heap[1] do
      local first = heap[1]
      if not first.length then
        first.length = redis.call('LLEN', ready_list_key(first))
        first.stride = stride_of(first.queue, first.tenant)
        seen[#seen + 1] = first
      end
      if first.turns < first.length then
        turns[#turns + 1] = first
        first.turns = first.turns + 1
        first.pass = first.pass + first.stride
      end
      if first.turns == first.length then
        heap[1] = heap[#heap]
        heap[#heap] = nil
      end
      if heap[1] then sift_down(heap) end
    end
    return turns, seen
  end

  -- Takes the tasks of all turns, and writes the new passes.
  local function pop_assigned(queue, fair_list, seen)
    local key = KEYS[1] .. 'fair:' .. queue .. ':' .. fair_list
    local updates = {}
    local emptied = {}
    for _, entry in ipairs(seen) do
      if entry.turns > 0 then
        entry.taken = redis.call('LPOP', ready_list_key(entry), entry.turns)
        entry.next = 0
      end
      if entry.turns == entry.length then
        emptied[#emptied + 1] = entry.tenant
      else
        updates[#updates + 1] = fairness.format_pass(entry.pass)
        updates[#updates + 1] = entry.tenant
      end
    end
    if #emptied > 0 then redis.call('ZREM', key, unpack(emptied)) end
    if #updates > 0 then redis.call('ZADD', key, unpack(updates)) end
  end

  -- Returns up to `amount` entries, the oldest first, for queues without turns.
  local function take_oldest(queue, fair_list, amount)
    local key = KEYS[1] .. 'fair:' .. queue .. ':' .. fair_list
    local entries = {}
    while #entries < amount do
      local tenant = redis.call('ZRANGE', key, 0, 0)[1]
      if not tenant then break end
      entries[#entries + 1] = redis.call(
        'LPOP',
        KEYS[1] .. 'ready:' .. queue .. ':' .. fair_list .. tenant
      ) or nil
      set_pass_by_age(queue, fair_list, tenant)
    end
    fairness.update_index(queue, fair_list)
    return entries
  end

  -- Returns up to `amount` entries of a shared list, and the tenant of each; without tenants where
  -- nobody takes turns.
  function fairness.take_turns(queue, fair_list, amount)
    if get_queue_settings(queue).unfair then return take_oldest(queue, fair_list, amount) end
    local entries, owners = {}, {}
    while #entries < amount do
      local heap = next_tenants(queue, fair_list, amount - #entries)
      if #heap == 0 then break end
      local turns, seen = assign_turns(heap, amount - #entries)
      pop_assigned(queue, fair_list, seen)
      for _, entry in ipairs(turns) do
        entry.next = entry.next + 1
        entries[#entries + 1] = entry.taken[entry.next]
        owners[#owners + 1] = entry
      end
    end
    fairness.update_index(queue, fair_list)
    return entries, owners
  end

  -- Undoes the latest turn of a tenant, which has brought `entry`. The caller updates the index.
  function fairness.undo_turn(owner, entry)
    owner.pass = owner.pass - owner.stride
    redis.call('LPUSH', ready_list_key(owner), entry)
    redis.call(
      'ZADD',
      KEYS[1] .. 'fair:' .. owner.queue .. ':' .. owner.fair_list,
      fairness.format_pass(owner.pass),
      owner.tenant
    )
  end

  function fairness.note_unused_turn(owner)
    owner.unused = (owner.unused or 0) + 1
    if owner.unused == 1 then unused[#unused + 1] = owner end
  end

  -- To be called at the end: turns without a task cost nothing, but nobody saves up more than
  -- OWED_MAX.
  function fairness.return_unused_turns()
    for _, entry in ipairs(unused) do
      local key = KEYS[1] .. 'fair:' .. entry.queue .. ':' .. entry.fair_list
      local pass = tonumber(redis.call('ZSCORE', key, entry.tenant) or nil)
      if pass then
        local first = redis.call('ZRANGE', key, 0, 1, 'WITHSCORES')
        local others = tonumber(first[1] ~= entry.tenant and first[2] or first[4] or first[2])
        local lowered = math.max(
          pass - entry.unused * entry.stride,
          math.min(pass, others - OWED_MAX * entry.stride)
        )
        redis.call('ZADD', key, fairness.format_pass(lowered), entry.tenant)
        fairness.update_index(entry.queue, entry.fair_list)
      end
    end
    unused = {}
  end

  return fairness
end

local fairness_module = nil
local function get_fairness()
  fairness_module = fairness_module or make_fairness()
  return fairness_module
end
