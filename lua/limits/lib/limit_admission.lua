--[[
limits/lib/limit_admission: decides whether a task's limits allow it to start.

A claim calls admission.admit for each task that it pops, then admission.remaining once to store the
results. limits/lib/limit_state describes the keys, and wakes the tasks that have to wait.

An ordered limit is checked first: a task must wait for the earlier tasks with the same key. The
other limits are all checked before any is charged. The task waits at the first limiter that rejects
it, unless that limiter is out of permits and has one of these policies:

  skip           cancels the task that was about to start
  cancel-oldest  cancels the oldest competitors until there are enough permits for the rest
  cancel-newest  does the same, starting with the newest competitor

The competitors are the tasks that hold a permit, wait for one, or are about to start. A cancelled
running task keeps its permit until its worker has stopped it. Only tasks of the same tenant
compete, so a task always waits for permits held by other tenants.

With several shards, shard 0 makes these decisions; see limits/lib/shared_limits.
]]
--- @import now from lib/clock
--- @import spend_checks from limits/lib/checks
--- @import limits/lib/limit_state as limits
--- @import ordered_key_of from limits/lib/ordered_keys
--- @import limits/lib/ordered_waiting as order
--- @import limits/lib/quota as quota
--- @import limits/lib/shared_limits as shared
--- @import send_to_shard from shards/lib/outbox
--- @import cancel_task from tasks/lib/cancel
--- @import tasks/lib/clean_up_run as clean_up_run
--- @import drop_task, end_task, reason_json, remove_from_backlog from tasks/lib/finalize_task
--- @import add_flag, has_any_flag, has_flag, load_record, option from tasks/lib/record

local COMPETITORS_MAX = 100
local INVITED_MS = 1000
local admission = {}
-- Maps each limiter that currently rejects all tasks to the time at which to retry.
local refused_until = {}
-- Maps each limiter to the tasks that it has rejected, until write_held_back stores them.
local held_back = {}
-- The tasks that this call is starting, by ID. Their stored records are not updated yet.
local admitted = {}
local cancelled_ids = {} -- the tasks that a policy has cancelled in this call
local has_steps = {} -- the limiters for which steps wait
local charged = {} -- the limiters that this call has charged
local active_by_limiters = {} -- caches the results of active_limiters

local has_shared = false

-- Returns a limiter's limit if this shard enforces that limit for the task, and otherwise false.
-- Shard 0 enforces shared limits, and the task's own shard enforces all others.
local function own_limit(task, limiter)
  local limit = limits.get(limiter)
  if not limit or not limit.is_shared then return not task.is_remote and limit end
  has_shared = true
  return not limit.is_remote and limit
end

-- Returns the limiters of a task that have a limit or are closed. The list also has the field
-- `has_ordered_key`.
local function active_limiters(task)
  local all = limits.limiters_of(task)
  local active = active_by_limiters[all]
  if not active then
    active = {}
    for _, limiter in ipairs(all) do
      local limit = limits.get(limiter)
      if limit or limits.closed_until(limiter) then active[#active + 1] = limiter end
      if limit and limit.is_ordered then active.has_ordered_key = true end
    end
    active_by_limiters[all] = active
  end
  return active
end

-- Returns the time at which to retry if the rate or the quota rejects a task, and otherwise nil.
-- `kept` is the number of starts that are reserved for other tasks, which have waited and were
-- just woken.
local function rate_or_quota_refusal(task, limiter, limit, kept)
  if limit.rate > 0 then
    local starts, next_us = limits.free_starts(limiter, limit, kept + 1)
    local next_ms = math.ceil(next_us / 1000)
    if starts == 0 then return next_ms end
    if starts <= kept then return math.min(next_ms, now + INVITED_MS) end
  end
  -- Make this task wait while capacity is reserved for woken tasks, since they may need the whole
  -- remaining quota.
  if limit.refills and kept > 0 then return now + INVITED_MS end
  return limit.quota > 0 and quota.fits_at(limiter, limit, limits.cost_of(task)) or nil
end

-- Returns whether a task must wait because another task or step is ahead of it in the limiter's
-- queue. If cheap tasks could overtake, they would keep draining the token bucket, and an
-- expensive task or step would never start.
local function is_behind_others(task, limiter, limit)
  local rank = limits.first_step_rank(limiter)
  has_steps[limiter] = rank
  if rank and shared.is_invited(limiter, task.id) then rank = nil end
  if limit.refills then rank = math.min(rank or limits.FOREVER, limits.first_task_rank(limiter)) end
  if not rank or rank == limits.FOREVER then return false end
  return rank < tonumber(task.rank or limits.waiting_rank(task, task.ready_entry or task.id))
end

-- Returns nil if the limiter lets the task start. Otherwise returns when to retry, and true if
-- the reason is that all permits are taken.
local function refusal(task, limiter, limit)
  local until_ms = limits.closed_until(limiter)
  if until_ms then return until_ms end
  if not limit or has_flag(task, FLAG.HOLDS_PERMITS) then return nil end
  local free_permits = math.huge
  if limit.concurrency > 0 then
    free_permits = limit.concurrency - limits.count_held(limiter, task)
  end
  if free_permits <= 0 then return limits.FOREVER, true end
  local kept = limit.is_shared and shared.places_kept(limiter, task.id) or 0
  if free_permits <= kept and limit.policy == LIMIT_POLICY.QUEUE then return now + INVITED_MS end
  local is_behind = is_behind_others(task, limiter, limit)
  if has_flag(task, FLAG.PAID_LIMITS) then return nil end
  return rate_or_quota_refusal(task, limiter, limit, kept) or is_behind and now + INVITED_MS or nil
end

-- Returns nil if a task's limits let it start. Otherwise returns the first limiter that rejects
-- the task, that limiter's limit, the time at which to retry, and whether all its permits are
-- taken.
function admission.find_refusal(task)
  local has_passed_before = has_any_flag(task, FLAG.HOLDS_PERMITS .. FLAG.PAID_LIMITS)
  for _, limiter in ipairs(active_limiters(task)) do
    local limit = own_limit(task, limiter)
    if refused_until[limiter] and not has_passed_before then
      return limiter, limit, refused_until[limiter]
    end
    local wake_ms, needs_permit = refusal(task, limiter, limit)
    if wake_ms then return limiter, limit, wake_ms, needs_permit end
  end
  return nil
end

-- Counts a start against the rate and the quota of a limit. Returns whether the limit has either.
local function pay(task, limiter, limit)
  if limit.rate > 0 then limits.use_start(limiter, limit) end
  if limit.quota > 0 then quota.take(limiter, limit, limits.cost_of(task)) end
  return limit.rate > 0 or limit.quota > 0
end

-- Takes the permits of a task that starts, and charges its rates and quotas.
function admission.charge(task)
  local needs_permits = not has_flag(task, FLAG.HOLDS_PERMITS)
  local must_pay = needs_permits and not has_flag(task, FLAG.PAID_LIMITS)
  local holds, has_paid = false, false
  for _, limiter in ipairs(active_limiters(task)) do
    local limit = own_limit(task, limiter)
    if limit then
      spend_checks(charged[limiter] and 1 or 2)
      charged[limiter] = true
      if needs_permits and limit.concurrency > 0 then
        local created_ms = tonumber(string.sub(task.id, 1, LENGTH.TIME), 32) or 0
        local permits_key = KEYS[1] .. 'permits:' .. limiter
        redis.call('ZADD', permits_key, string.format('%d', created_ms), task.id)
        holds = true
      end
      if limit.concurrency == 1 then add_flag(task, FLAG.EXCLUSIVE) end
      if must_pay and pay(task, limiter, limit) then has_paid = true end
      -- Waiting steps may have yielded to this task, so check them again.
      if has_steps[limiter] then limits.wake_at(limiter, now) end
    end
  end
  if holds then add_flag(task, FLAG.HOLDS_PERMITS) end
  if has_paid then add_flag(task, FLAG.PAID_LIMITS) end
end

-- The IDs of the tasks that this call has cancelled, but that stay ready in order to run their
-- clean-up steps.
local cleaning_up = {}

-- Cancels a ready task. Returns true if the task has ended, or false if it needs a clean-up run
-- first.
local function cancel_waiting(task, limiter, reason)
  spend_checks(2)
  if has_flag(task, FLAG.HAS_JOURNAL) and clean_up_run.is_needed(task) then
    cancel_task(task, 'limit ' .. limiter .. ' gave its permit to another task')
    cleaning_up[task.id] = true
    return false
  end
  -- Clear the cache of limiters that reject every task, because cancelling this task may free
  -- permits.
  cancelled_ids[task.id], refused_until = true, {}
  remove_from_backlog(task)
  drop_task(task, STATE.CANCELLED, reason, 'limit ' .. limiter .. ' had no permit for it')
  return true
end

admission.cancel_waiting = cancel_waiting

local function hold_back(task, entry, limiter, wake_ms)
  spend_checks(held_back[limiter] and 0.25 or 2)
  local batch = held_back[limiter] or { wake_ms = wake_ms, entries = {} }
  batch.wake_ms = math.min(batch.wake_ms, wake_ms)
  batch.entries[#batch.entries + 1] = task
  batch.entries[#batch.entries + 1] = entry
  held_back[limiter] = batch
end

local function write_held_back()
  for limiter, batch in pairs(held_back) do
    limits.add_waiting(limiter, batch.entries, batch.wake_ms)
  end
  held_back = {}
end

-- Finishes the limit checks of a claim. Adds the rejected tasks to their limiters' waiting sets,
-- and records the requests of tasks that need a permit from shard 0. Returns the tasks that can
-- start now, without any that a limit's policy has cancelled in the meantime.
function admission.remaining(tasks)
  write_held_back()
  local left = {}
  for _, task in ipairs(tasks) do
    if task.state == STATE.READY and task.entry_to_ask then
      shared.add_request(task, task.entry_to_ask)
    elseif task.state == STATE.READY then
      left[#left + 1] = task
    end
  end
  return left
end

-- Returns whether the policy of a full limiter, such as skip or cancel-newest, may cancel this
-- task. A task with a journal or checkpoint has already begun its work, so it waits for a permit
-- instead. The exception is cancel-oldest, under which an old task must not finish after its
-- replacement.
local function competes(task, limiter)
  if has_any_flag(task, FLAG.HELD .. FLAG.CLEANS_UP) then return false end
  local has_progress = has_any_flag(task, FLAG.HAS_JOURNAL .. FLAG.HAS_CHECKPOINT)
  return not has_progress or (limits.get(limiter) or {}).policy == LIMIT_POLICY.CANCEL_OLDEST
end

local function add_waiting_competitors(competitors, limiter, tenant)
  local waiting =
    redis.call('ZRANGE', KEYS[1] .. 'limit-waiting:' .. limiter, 0, COMPETITORS_MAX - 1)
  for _, entry in ipairs(waiting) do
    local other = load_record(string.sub(entry, 1, LENGTH.ID))
    local is_waiting = other and other.state == STATE.READY
    if is_waiting and competes(other, limiter) and option(other, OPTION.TENANT) == tenant then
      competitors[#competitors + 1] = other
    end
  end
  local remote = {}
  if has_shared then
    remote = redis.call('ZRANGE', KEYS[1] .. 'limit-remote:' .. limiter, 0, COMPETITORS_MAX - 1)
  end
  for _, id in ipairs(remote) do
    if shared.has_tenant(id, tenant) then
      competitors[#competitors + 1] = { id = id, is_remote = true }
    end
  end
  spend_checks((#waiting + #remote) / 8)
end

-- Returns the tasks of the same tenant that hold or want a permit, including `task`. Also returns
-- whether another tenant holds a permit.
local function competitors_of(task, limiter)
  local tenant = option(task, OPTION.TENANT)
  local competitors = { task }
  local is_held_by_others = false
  local holders = redis.call('ZRANGE', KEYS[1] .. 'permits:' .. limiter, 0, COMPETITORS_MAX - 1)
  for _, id in ipairs(holders) do
    local holder = admitted[id] or load_record(id) or shared.load_permit(id)
    if holder and option(holder, OPTION.TENANT) ~= tenant then
      is_held_by_others = true
    elseif holder and not has_flag(holder, FLAG.CANCEL_REQUESTED) then
      competitors[#competitors + 1] = holder
    end
  end
  spend_checks((1 + #holders) / 8)
  add_waiting_competitors(competitors, limiter, tenant)
  return competitors, is_held_by_others
end

-- Compares task IDs without their shard digits, which say nothing about age.
local function is_older(task, other)
  return string.sub(task.id, 1, LENGTH.TIME) .. string.sub(task.id, 12)
    < string.sub(other.id, 1, LENGTH.TIME) .. string.sub(other.id, 12)
end

local function cancel_remote(task, limiter)
  send_to_shard(task.id, 'give-way', task.id, limiter)
  redis.call('ZREM', KEYS[1] .. 'limit-remote:' .. limiter, task.id)
  if not task.ticket then return end
  add_flag(task, FLAG.CANCEL_REQUESTED)
  shared.save_permit(task)
end

-- Cancels `chosen`, which a limit's policy has selected because no permit is free for `task`.
-- Returns 'gone' if `task` itself was cancelled, 'free' if a permit was freed, or nil if `task`
-- must wait.
local function give_way(chosen, task, limiter)
  if chosen.is_remote then
    if chosen == task then return 'gone' end
    cancel_remote(chosen, limiter)
  elseif chosen.state == STATE.RUNNING then
    cancel_task(chosen, 'limit ' .. limiter .. ' gave its permit to another task')
  elseif competes(chosen, limiter) then
    local held_permits = has_flag(chosen, FLAG.HOLDS_PERMITS)
    if not cancel_waiting(chosen, limiter, 'gave-way') then return nil end
    if chosen == task then return 'gone' end
    if held_permits then return 'free' end
  end
  return nil
end

-- Applies a limit's policy (skip, cancel-oldest or cancel-newest) when no permit is free for a
-- task. Returns "gone" if the task itself was cancelled, "free" if a permit was freed, or nil if
-- the task must wait.
local function apply_policy(task, limiter, limit)
  if limit.is_shared and shared.checks_holders(task, limiter) then return nil end
  if not competes(task, limiter) then return nil end
  write_held_back()
  local competitors, is_held_by_others = competitors_of(task, limiter)
  if limit.policy == LIMIT_POLICY.SKIP then
    if is_held_by_others and #competitors <= limit.concurrency then return nil end
    if not task.is_remote then cancel_waiting(task, limiter, 'skipped') end
    return 'gone'
  end
  local outcome
  table.sort(competitors, is_older)
  -- Cancel at most one task, since normally only one new task has arrived. If shards share the
  -- limit, allow more: several tasks may have arrived while shard 0 was verifying the permit
  -- holders (see checks_holders).
  local cancels_max = limit.is_shared and COMPETITORS_MAX or 1
  for at = 1, math.min(#competitors - limit.concurrency, cancels_max) do
    local from_oldest = limit.policy == LIMIT_POLICY.CANCEL_OLDEST
    local chosen = competitors[from_oldest and at or #competitors + 1 - at]
    local result = give_way(chosen, task, limiter)
    if outcome ~= 'gone' then outcome = result or outcome end
  end
  return outcome
end

-- Decides whether a task from another shard may start. Returns one of the answers listed in
-- shards/grant_permits, such as "wait <limiter>".
function admission.admit_remote(task)
  for _, name in ipairs(limits.limiters_of(task)) do
    redis.call('ZREM', KEYS[1] .. 'limit-remote:' .. name, task.id)
  end
  local limiter, limit, wake_ms, needs_permit = admission.find_refusal(task)
  shared.end_invitations(task)
  if not limiter then
    admission.charge(task)
    shared.save_permit(task)
    return 'ok ' .. task.flags
  end
  local outcome = needs_permit
    and limit.policy ~= LIMIT_POLICY.QUEUE
    and apply_policy(task, limiter, limit)
  if outcome == 'gone' then
    return (limit.policy == LIMIT_POLICY.SKIP and 'skipped ' or 'gave-way ') .. limiter
  end
  if outcome == 'free' then return admission.admit_remote(task) end
  shared.add_remote(limiter, task, wake_ms, competes(task, limiter))
  return 'wait ' .. limiter
end

local function ask_or_wait(task, entry, limiters)
  local limiter, wake_ms = shared.known_refusal(task, entry, limiters)
  if limiter then
    hold_back(task, entry, limiter, wake_ms)
  else
    task.entry_to_ask = entry
  end
  return not limiter or 'parked'
end

-- Returns whether a limiter that rejected one task is certain to reject all others in this call.
-- That is not certain if a cheaper task could fit the remaining quota, or if capacity is reserved
-- for a specific task.
local function refuses_all(limiter, limit)
  if not limit then return true end
  -- A "once:" limiter makes tasks wait for an earlier task with the same unique key. That earlier
  -- task itself can still start.
  if string.sub(limiter, 1, 5) == 'once:' then return false end
  local has_invited = (limit.is_shared or has_steps[limiter]) and shared.places_kept(limiter) > 0
  return (limit.quota == 0 or limit.refills) and not has_invited
end

local function has_ordered_key(task)
  return active_limiters(task).has_ordered_key and option(task, OPTION.LIMITS) ~= nil
end

-- Returns the task's ordered limiter if that limiter blocks the task, or nil. First adds the task
-- to the limiter's sequence, unless it is already there.
local function find_order_obstacle(task)
  if not has_ordered_key(task) then return nil end
  if order.ensure_place(task) then return (ordered_key_of(task)) end
  local limiter, before = order.find_place(task)
  return before > 0 and limiter or nil
end

-- Checks the limits of a task that is being claimed by its ID. Returns a limiter that blocks the
-- claim, or nil. A limiter also blocks such a claim if the task would need a permit from shard 0.
function admission.find_obstacle(task)
  return find_order_obstacle(task)
    or admission.find_refusal(task)
    or shared.limiters_to_ask(task)[1]
end

-- Checks a task against its ordered limit, under which tasks with the same key run in order.
-- Returns true if it is the task's turn, and 'parked' if the task now waits. Returns false if the
-- task cannot be ordered, and has therefore been failed.
local function admit_by_order(task)
  local FILLING_MS = 100
  spend_checks(1)
  local is_first = order.is_first(task)
  local reason = not is_first and order.ensure_place(task)
  if reason then
    cancelled_ids[task.id] = true
    remove_from_backlog(task)
    end_task(task, STATE.FAILED, reason_json('cannot-order', reason), 'cannot-order')
    return false
  end
  if not is_first and order.hold_back(task) then return 'parked' end
  if not order.is_older_being_filled(task, admitted) then return true end
  hold_back(task, task.id, (order.find_place(task)), now + FILLING_MS)
  return 'parked'
end

local function keeps_invitations()
  return limits.is_shard_0 and (has_shared or next(has_steps))
end

local function let_start(task)
  admission.charge(task)
  admitted[task.id] = task
  if option(task, OPTION.LIMIT_TEMPLATES) then order.note_filling(task) end
  return true
end

-- Returns whether a limit's policy ended the task earlier in this call. If the task was cancelled
-- but still needs a clean-up run, reloads `task.flags`, which may predate the cancellation.
local function has_ended_in_this_call(task)
  if cleaning_up[task.id] then task.flags = load_record(task.id).flags end
  return cancelled_ids[task.id]
end

-- Checks the limits of a task that was popped from its ready list as `entry`. Returns:
--   true      the task may start and was charged, or it will ask shard 0 for a permit
--   'parked'  the task now waits for a limiter
--   false     the task has ended, for example because a limit's policy cancelled it
function admission.admit(task, entry)
  if has_ended_in_this_call(task) then return false end
  if has_ordered_key(task) then
    local decision = admit_by_order(task)
    if decision ~= true then return decision end
  end
  task.ready_entry = entry
  local limiter, limit, wake_ms, needs_permit = admission.find_refusal(task)
  if keeps_invitations() then
    shared.end_invitations(task)
  elseif has_shared and not limiter then
    local limiters = shared.limiters_to_ask(task)
    if #limiters > 0 then return ask_or_wait(task, entry, limiters) end
  end
  if not limiter then return let_start(task) end
  if needs_permit and limit.policy ~= LIMIT_POLICY.QUEUE then
    local outcome = apply_policy(task, limiter, limit)
    if outcome == 'gone' then return false end
    if outcome == 'free' then return admission.admit(task, entry) end
  elseif refuses_all(limiter, limit) then
    refused_until[limiter] = wake_ms
  end
  hold_back(task, entry, limiter, wake_ms)
  return 'parked'
end

return admission
