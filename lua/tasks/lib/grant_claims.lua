--[[
tasks/lib/grant_claims: picks the next ready tasks, and gives each a lease and a fencing token.

choose_tasks takes tasks from their ready lists, and grant_claims then starts them. A list whose
name ends with "~" stands for the lists of several tenants, see tasks/lib/tenant_fairness.

The *claimant* is the worker process or outside agent that asks for tasks. A *grant* is the batch of
tasks that it gets from one call. choose_tasks collects that batch in the table `choice`. Tasks that
are set aside for this claimant (see tasks/lib/reroute) come first, then the queues in order. Within
a queue, the "best" list is the one with the lowest rank; see tasks/lib/ready_lists.

A grant stops growing once its records and arguments reach 256 KiB. It also stops when the budget
for checking limits and tenants runs out (see limits/lib/checks). That budget covers about 48 tasks
if they share one limit, or if each has a different tenant. It covers about 16 if each task has both
its own tenant and its own limit key.

tasks/lib/plain_claim grants plain tasks without this module and writes the same bytes, so change
both. coordq/work/tasks/calls/claim.py parses the granted records.
]]
--- @import now from lib/clock
--- @import add_event from lib/event
--- @import load_preference from agents/lib/claim_preference
--- @import cancel_member from jobs/lib/cancel_job
--- @import cancel_reason from jobs/lib/members
--- @import log_start from jobs/lib/log
--- @import checks_left, spend_checks from limits/lib/checks
--- @import limits/lib/limit_admission as admission
--- @import limits/lib/limit_state as limits
--- @import limits/lib/shared_limits as shared
--- @import add_unreadable_dead_letter from tasks/lib/finalize_task
--- @import count_idle, find_peers, note_claim, share_of, wake_peers from tasks/lib/idle_peers
--- @import next_fence, read_claim_state, repeated_grant, write_leases from tasks/lib/lease
--- @import ready_list_of, task_bytes from tasks/lib/make_ready
--- @import push_ready from tasks/lib/push_ready
--- @import change_counter, get_queue_settings from tasks/lib/queue
--- @import rank_list, ready_ms_of, route_of, serves, turn_size from tasks/lib/ready_lists
--- @import wake_workers from tasks/lib/ready_lists
--- @import add_flag, format_record, has_ended, has_flag, is_worker_child from tasks/lib/record
--- @import load_record, option, parse_record, remove_flag, save_record from tasks/lib/record
--- @import tasks/lib/reroute as reroute
--- @import count_ready, served_lists from tasks/lib/served_lists
--- @import tasks/lib/tenant_fairness as fairness

-- Returns the record `text` with its full arguments. Large arguments are stored in the key p:<id>,
-- and the record has only the placeholder "@", which this function replaces. A last error after it
-- is left out, since a worker does not read it.
local function with_large_args(task, text)
  if string.sub(task.text, task.args_start, task.args_start) ~= '@' then return text end
  -- If the arguments are missing, keep the placeholder "@", so that the task cannot run without
  -- them.
  local args = redis.call('MGET', KEYS[1] .. 'p:' .. task.id)[1] or '@'
  return string.sub(text, 1, #text - (#task.text - task.args_start) - 1) .. args
end

-- If the task has a total timeout, appends a line with the remaining milliseconds to `text`, the
-- copy of the record that is sent to the worker.
local function with_time_left(task, text)
  local total_ms = task.options ~= '' and option(task, OPTION.TOTAL_TIMEOUT)
  if not total_ms then return text end
  -- Use pcall, because an error here would lose the tasks that were already popped from their ready
  -- lists.
  local ends = redis.pcall('ZSCORE', KEYS[1] .. 'due', DUE.TOTAL_TIMEOUT .. task.id)
  ends = type(ends) ~= 'table' and ends and tonumber(ends)
  return text .. '\n' .. (ends and string.format('%d', math.max(0, ends - now)) or total_ms)
end

-- Returns the job whose log gets a task's start, or nil if the task has run before or is the first.
local function job_to_tell(task)
  return task.fence == '0' and (option(task, OPTION.JOB) or option(task, OPTION.FLOW))
end

-- Removes a starting task's queue timeout, and increments its tenant's count in `starts`.
local function note_start(task, starts)
  if option(task, OPTION.QUEUE_TIMEOUT) then
    redis.call('ZREM', KEYS[1] .. 'due', DUE.QUEUE_TIMEOUT .. task.id)
  end
  local tenant = option(task, OPTION.TENANT)
  if tenant then starts[tenant] = (starts[tenant] or 0) + 1 end
end

local function count_starts(starts)
  for tenant, amount in pairs(starts) do
    local total = redis.pcall('HINCRBY', KEYS[1] .. 'tenant-starts', tenant, amount)
    -- Register the tenant when its first task starts, so that its counter is cleaned up eventually.
    -- The clean-up covers only registered tenants, and queues without tenant fairness do not
    -- register their tenants.
    if total == amount then redis.pcall('HSETNX', KEYS[1] .. 'tenants', tenant, '1') end
  end
end

-- Sets FLAG.NOT_ALONE on a claimed task that is suspected of crashing workers, because the task has
-- to wait for its turn; see tasks/lib/release_claim.
--
-- The flag is not set if the claimant is an outside agent or an RQ worker, since both start
-- tasks at once. RQ tasks are recognized by OPTION.MAX_CRASHES.
local function mark_suspect(task, holder)
  local worker = string.match(holder, '^([^/]+)/')
  local takes_turns = worker
    and not option(task, OPTION.MAX_CRASHES)
    and redis.call('EXISTS', KEYS[1] .. 'worker:' .. worker) == 1
  if takes_turns then add_flag(task, FLAG.NOT_ALONE) end
end

-- Marks tasks as running, and gives each a lease and a fencing token. The tasks must already be
-- popped from their ready lists. Returns {id, record, ...}, and how many milliseconds the task in
-- the middle of the batch had been ready.
local function grant_claims(tasks, claimant, nonce, lease_ms)
  if #tasks == 0 then return {} end
  local middle = tasks[math.ceil(#tasks / 2)]
  local waited_ms =
    math.max(0, now - (middle.since == '0' and ready_ms_of(middle.id) or middle.since))
  local worker = string.match(claimant, '^[^:]+')
  local _, last_fence = read_claim_state(claimant)
  local first = next_fence(last_fence)
  local records, reply, members, starts = {}, {}, {}, {}
  local all_waited_ms = 0
  for i, task in ipairs(tasks) do
    change_counter(task.queue, 'ready', -1)
    change_counter(task.queue, 'bytes', -task_bytes(task))
    change_counter(task.queue, 'running', 1)
    change_counter(task.queue, 'started', 1)
    local ready_ms = task.since == '0' and ready_ms_of(task.id) or tonumber(task.since)
    if ready_ms < now then all_waited_ms = all_waited_ms + now - ready_ms end
    local job = job_to_tell(task)
    if job then log_start(job, task) end
    task.state = STATE.RUNNING
    task.version = task.version + 1
    task.attempt = task.attempt + 1
    task.fence = string.format('%d', first + i - 1)
    task.since = now
    task.worker = worker
    if task.flags ~= FLAG.NONE then
      remove_flag(task, '[' .. FLAG.LEFT_TO_WORKERS .. FLAG.CACHED .. ']')
      remove_flag(task, '[' .. FLAG.NOT_ALONE .. FLAG.SURVIVED .. ']')
      -- A crash would have removed this flag; see tasks/lib/release_claim.
      if remove_flag(task, FLAG.STARTED_SUSPECT) then add_flag(task, FLAG.SURVIVED) end
      -- Whatever has reset the count of crashes, such as a requeue, resets the other counts too.
      if task.crashes == 0 then
        remove_flag(task, '[' .. FLAG.SHARED_CRASH .. FLAG.DOUBTFUL_CRASH .. ']')
      end
    end
    if task.crashes >= CRASHES.SUSPECT then mark_suspect(task, worker) end
    local text = format_record(task)
    records[2 * i - 1], records[2 * i] = KEYS[1] .. 't:' .. task.id, text
    members[i] = task.id .. '|' .. task.fence
    reply[2 * i - 1], reply[2 * i] = task.id, with_time_left(task, with_large_args(task, text))
    if task.options ~= '' then note_start(task, starts) end
    add_event(task.id, 'running', task, worker)
  end
  -- Add the whole batch's waiting time to one queue, even if the tasks came from several queues.
  -- This counter is only used for per-minute totals across all queues.
  change_counter(middle.queue, 'waited_ms', all_waited_ms)
  count_starts(starts)
  redis.call('MSET', unpack(records))
  write_leases(members, first, claimant, nonce, lease_ms)
  return reply, waited_ms
end

-- Handles a claim that is retried after a lost reply. Returns {id, record, ...} for the tasks that
-- the original call claimed and that are still leased. Returns nil if the nonce is new.
local function find_previous_grant(claimant, nonce)
  local members = repeated_grant((read_claim_state(claimant)), nonce)
  if not members then return nil end
  local reply = {}
  for member in string.gmatch(members, '[^ ]+') do
    local id = string.sub(member, 1, LENGTH.ID)
    local task = load_record(id)
    if task and redis.call('ZSCORE', KEYS[1] .. 'lease', member) then
      reply[#reply + 1] = id
      reply[#reply + 1] = with_time_left(task, with_large_args(task, task.text))
    end
  end
  return reply
end

-- Pops a ready list's next entries. For a list shared by tenants, also returns each entry's tenant.
local function pop_entries(queue, list, amount)
  if string.sub(list, -1) == '~' then return fairness.take_turns(queue, list, amount) end
  local key = KEYS[1] .. 'ready:' .. queue .. ':' .. list
  local entries = redis.call('LPOP', key, string.format('%d', amount)) or {}
  rank_list(queue, list, #entries == amount and redis.call('LINDEX', key, '0'))
  return entries
end

-- True if claimed tasks must be checked by limits/lib/limit_admission. read_rare_keys also sets it
-- if tasks are set aside for the caller.
local limits_exist = false
local bytes_left = LENGTH.PAGE
local is_outside_claim = false -- true if an outside agent is claiming, and not a worker

-- Puts entries[first] and all later entries back into their ready lists, and wakes a worker to
-- claim them.
local function return_entries(queue, list, entries, first, texts, owners)
  local rest = {}
  for i = #entries, first, -1 do
    if owners then
      fairness.undo_turn(owners[i], entries[i])
    elseif string.sub(list, -1) ~= '~' then
      rest[#rest + 1] = entries[i]
    elseif texts[i] and parse_record(texts[i]) then
      push_ready(queue, ready_list_of(parse_record(texts[i])), { entries[i] }, true)
    else
      add_unreadable_dead_letter(string.sub(entries[i], 1, LENGTH.ID), queue, route_of(list))
    end
  end
  if #rest > 0 then return push_ready(queue, list, rest, true) end
  fairness.update_index(queue, list)
  wake_workers(queue, list, 1)
end

-- Moves a task that a worker has begun to a ready list that only workers claim from. Outside agents
-- may not claim such a task, so in the shared list it would keep them from reaching the tasks
-- behind it. The task keeps its age.
local function leave_to_workers(task, entry)
  if has_flag(task, FLAG.LEFT_TO_WORKERS) then return end -- The task was already moved.
  add_flag(task, FLAG.LEFT_TO_WORKERS)
  save_record(task)
  local list = ready_list_of(task)
  push_ready(task.queue, list, { entry })
  -- Wake a worker explicitly. Some idle workers learn about ready tasks from the event stream, but
  -- moving the task writes no event.
  wake_workers(task.queue, list, 1)
end

-- Cancels a ready task if its job is cancelled, since the cancel of a large job takes a while to
-- reach every task. Returns the task's record, or nil if the task has ended.
local function unless_job_is_cancelled(task)
  local job = option(task, OPTION.JOB)
  local reason = job and cancel_reason(job)
  if not reason or option(task, OPTION.IS_CLEAN_UP) then return task end
  spend_checks(2)
  task = cancel_member(task.id, job, reason)
  return task and not has_ended(task) and task or nil
end

-- Adds a ready task to the batch being claimed, `choice.tasks`. The task is left out if another
-- process has to run it, or if its job or one of its limits delays or ends it.
local function take_task(task, entry, choice)
  local AT_SIGN = 64
  bytes_left = bytes_left - #task.text
  if task.options ~= '' then task = unless_job_is_cancelled(task) end
  if not task then
    choice.seen[string.sub(entry, 1, LENGTH.ID)] = true
    return
  end
  if is_outside_claim and has_flag(task, FLAG.BEGUN_BY_WORKER) then
    return leave_to_workers(task, entry)
  end
  local due_ms = has_flag(task, FLAG.CACHED) and reroute.hand_over(task, choice.process)
  if due_ms then
    choice.handed_over_until = due_ms
    choice.seen[task.id] = true
    return spend_checks(2)
  end
  local has_large_args = string.byte(task.text, task.args_start) == AT_SIGN
  if has_large_args then bytes_left = bytes_left - task_bytes(task) end
  -- A task waits for a limit that it names, even if the namespace has no limits yet.
  if not limits_exist and option(task, OPTION.LIMITS) then limits_exist = true end
  local decision = not limits_exist or admission.admit(task, entry)
  if decision == true then choice.tasks[#choice.tasks + 1] = task end
  -- Writing to a job's log for the first time in a call costs as much as a check.
  local job = decision == true and job_to_tell(task)
  if job and not choice.jobs[job] then
    choice.jobs[job] = true
    spend_checks(1)
  end
  -- A task that has to wait for a limit ("parked") is not marked as seen, because the limit may
  -- still let it start later in this call.
  choice.seen[task.id] = decision ~= 'parked'
end

-- Does the bookkeeping for one entry that was popped from a tenant's ready list. Tenants take
-- turns, so if the entry yielded no task, the tenant later gets its turn back.
--
-- To keep the call short, each distinct tenant costs one unit of the budget `checks_left`. If
-- tenant fairness is off, `owner` (the tenant) is nil, and every entry costs one unit.
local function count_turn(owner, was_used)
  if not owner then return spend_checks(1) end
  if not owner.is_counted then spend_checks(1) end
  owner.is_counted = true
  if not was_used then fairness.note_unused_turn(owner) end
end

-- Moves up to `amount` tasks from a ready list to the batch `choice.tasks`. Returns the number of
-- entries read, or math.huge if the claim must stop because it has reached its size or work limit.
--
-- `choice.seen` prevents taking a task twice. An ID can be in a list twice, and the record still
-- says "ready" until grant_claims runs.
local function take_tasks(queue, list, amount, choice)
  local tasks, seen = choice.tasks, choice.seen
  local entries, owners = pop_entries(queue, list, amount)
  if #entries == 0 then return 0 end
  local is_shared = string.sub(list, -1) == '~'
  local keys = {}
  for i, entry in ipairs(entries) do
    keys[i] = KEYS[1] .. 't:' .. string.sub(entry, 1, LENGTH.ID)
  end
  local texts = redis.call('MGET', unpack(keys))
  for i, text in ipairs(texts) do
    if bytes_left <= 0 or checks_left() <= 0 then
      return_entries(queue, list, entries, i, texts, owners)
      return math.huge
    end
    local id = string.sub(entries[i], 1, LENGTH.ID)
    -- Check that all characters are valid in an ID. The capture `()` gives the position after the
    -- last valid character.
    local is_id = string.match(id, '^[0-9a-v]*()') == LENGTH.ID + 1
    local task = text and is_id and parse_record(text)
    local taken_before = #tasks
    if not task then
      add_unreadable_dead_letter(id, queue, route_of(list))
    elseif task.state == STATE.READY and not seen[id] then
      task.id = id
      take_task(task, entries[i], choice)
    end
    if is_shared then count_turn(owners and owners[i], #tasks > taken_before) end
  end
  if checks_left() <= 0 then return math.huge end
  return #entries
end

-- Returns the queue's ready list that the caller should claim from next, or nil. Also returns
-- whether the caller can run tasks of further lists, and the number of index lookups made.
local function best_list(queue, served, preference)
  local lists, lookups = served_lists(queue, served, preference and math.huge or 2)
  for i, list in ipairs(lists) do
    if not (preference and preference.leaves(queue, list)) then return list, i < #lists, lookups end
  end
end

-- Adds tasks that were set aside for the caller (see tasks/lib/reroute) to the batch being claimed,
-- if their limits allow. Returns `has_more` unchanged.
local function choose_offered(choice, tasks, has_more, room_bytes)
  bytes_left = room_bytes
  for _, task in ipairs(tasks) do
    if admission.admit(task, task.id) == true then
      table.insert(choice.tasks, task)
      choice.seen[task.id] = true
    end
  end
  return has_more
end

-- Takes tasks from the ZSET `key`, where they were set aside for the caller's code version or
-- process; see tasks/lib/reroute. Returns whether there may be more.
local function take_rerouted(choice, key)
  if redis.call('EXISTS', key) == 0 then return false end
  local amount = choice.want - #choice.tasks
  return amount == 0 or choose_offered(choice, reroute.take(key, amount, bytes_left))
end

-- Adds held tasks to the batch `choice`, so that the claiming worker can check whether its code
-- matches their journals. `key` lists the held tasks that this worker has not tried yet. Returns
-- whether more tasks may be left.
local function take_held(choice, key)
  if redis.call('EXISTS', key) == 0 then return false end
  local amount = choice.want - #choice.tasks
  return choose_offered(choice, reroute.take_held(key, amount, bytes_left))
end

-- Takes the tasks that were set aside for the caller: tasks in its run cache, tasks rerouted to its
-- code version, and held tasks that it has yet to try. Returns whether there may be more.
local function take_offers(choice, cached_key, reroute_key, held_key)
  local has_more_cached = take_rerouted(choice, cached_key)
  local has_more_rerouted = take_rerouted(choice, reroute_key)
  return take_held(choice, held_key) or has_more_cached or has_more_rerouted
end

-- Returns whether the batch being claimed is complete, or the call has used up its budget for
-- searching.
local function is_choice_full(choice)
  return #choice.tasks >= choice.want or choice.entries_left <= 0 or choice.lookups_left <= 0
end

-- Adds a queue's ready tasks to the batch `choice`, until the batch is full or no suitable task is
-- left.
local function take_from_queue(choice, queue, served, preference)
  local checks_per_task = limits_exist and 3 or 1
  local lookups_per_turn = limits_exist and 64 or 16
  while not is_choice_full(choice) and not get_queue_settings(queue).paused do
    local list, has_other_lists, lookups = best_list(queue, served, preference)
    if not list then return end
    local amount = turn_size(choice.want - #choice.tasks, has_other_lists)
    if string.sub(list, -1) == '~' then
      -- Pop no more tasks than the remaining work budget (`checks_left`) covers. Any extra tasks
      -- would have to be pushed back, which is slow because each tenant's turn has to be undone.
      amount = math.min(amount, math.ceil(checks_left() / checks_per_task))
    end
    local entries_read = take_tasks(queue, list, amount, choice)
    choice.entries_left = choice.entries_left - math.max(1, entries_read)
    choice.lookups_left = choice.lookups_left - lookups_per_turn - lookups
    if not has_other_lists and entries_read < amount then return end
  end
end

-- Shrinks the batch to the caller's fair share of the ready tasks, and wakes idle worker processes
-- to claim the rest; see tasks/lib/idle_peers. Returns the time at which the caller should check
-- that they did. Returns nil if the batch keeps its size.
local function leave_to_peers(choice, peers, queues, served)
  local idle_count = count_idle(peers)
  if idle_count == 0 then return nil end
  local ready = count_ready(queues, served)
  local share = share_of(peers, ready, idle_count)
  local room = choice.want - #choice.tasks
  if share >= ready or share >= room then return nil end
  choice.want = #choice.tasks + share
  return wake_peers(peers, ready - share)
end

-- Fills the batch `choice` from the queues, leaving a share of the tasks to idle worker processes.
-- Returns whether more tasks may be available now. If tasks were left to others, also returns the
-- time at which the caller should claim again.
local function take_share(choice, queues, served, claimant, preference)
  local peers = find_peers(claimant, served)
  local left_until = peers and not preference and leave_to_peers(choice, peers, queues, served)
  for queue in string.gmatch(queues, '[^ ]+') do
    take_from_queue(choice, queue, served, preference)
  end
  if peers then note_claim(peers, #choice.tasks > 0) end
  if left_until and #choice.tasks >= choice.want then return false, left_until end
  return is_choice_full(choice)
end

-- Checks for rarely used features, normally with a single EXISTS. Returns four booleans:
-- - whether the shard is read-only
-- - whether some workers get the first pick of new tasks (agents/lib/claim_preference)
-- - whether tasks are set aside for the caller (tasks/lib/reroute)
-- - whether there are such tasks, limits or paused limiters
local function read_rare_keys(reroute_key, offers_key, cached_key)
  local root = KEYS[1]
  local rarest =
    { root .. 'read-only', root .. 'claim-preference', reroute_key, offers_key, cached_key }
  local count = redis.call('EXISTS', root .. 'limits', root .. 'pauses', unpack(rarest))
  if count == 0 then return false, false, false, false end
  local rarest_count = redis.call('EXISTS', unpack(rarest))
  if rarest_count == 0 then return false, false, false, true end
  if redis.call('EXISTS', root .. 'read-only') == 1 then return true, false, false, false end
  local preference_count = redis.call('EXISTS', root .. 'claim-preference')
  return false, preference_count == 1, rarest_count > preference_count, count > preference_count
end

-- Pops the tasks to claim from their ready lists. `next_due` is the time of the next timer, and the
-- other parameters are as in tasks/claim. Returns the tasks, the reply field `more`, and the time
-- at which the caller should claim again.
local function choose_tasks(queues, served, want, claimant, next_due)
  local reroute_key = KEYS[1] .. 'reroute:' .. (string.match(served, '^ #(%x+)') or '')
  local worker = string.match(claimant, '^[^/:]*')
  local offers_key = KEYS[1] .. 'held-offers:' .. worker
  local process = string.match(claimant, '^[^:]*')
  local cached_key = KEYS[1] .. 'reroute:' .. process
  is_outside_claim = not is_worker_child(claimant)
  local is_read_only, has_preference, has_offers
  is_read_only, has_preference, has_offers, limits_exist =
    read_rare_keys(reroute_key, offers_key, cached_key)
  local due_or_never = next_due or math.huge
  -- In read-only mode, grant nothing and tell the caller to claim again within a second. The caller
  -- has to poll, because no worker is woken when that mode ends.
  if is_read_only then return {}, -1, math.min(due_or_never, now + 1000) end
  local preference = has_preference and load_preference(worker, serves)

  local choice = {
    want = want,
    process = process,
    tasks = {},
    seen = {},
    jobs = {},
    -- How many ready list entries the claim may read. The extra 25 allow for stale entries, and for
    -- tasks that a limit keeps from starting.
    entries_left = want + 25,
    lookups_left = 2000, -- How many ready list names the claim may read from the queues' indexes.
  }
  local has_more_offers = has_offers and take_offers(choice, cached_key, reroute_key, offers_key)
  local has_more_listed, held_until = take_share(choice, queues, served, claimant, preference)
  if is_loaded(fairness) then fairness.return_unused_turns() end
  local may_have_more = has_more_listed or has_more_offers
  local tasks = choice.tasks
  if limits_exist then tasks = admission.remaining(tasks) end

  local more = 0
  if preference then
    preference.note_claim(queues, served, not may_have_more)
    held_until = preference.due
  end
  -- Some tasks were left to an idle or preferred worker. The caller must claim again at
  -- `held_until`, in case that worker has not taken them.
  if held_until then
    next_due = math.min(held_until, due_or_never)
    more = -1
  end
  if choice.handed_over_until then
    next_due = math.min(choice.handed_over_until, next_due or math.huge)
  end
  if may_have_more then more = 1 end
  return tasks, more, next_due
end

-- Returns two fields for the reply of tasks/claim: `next_due_ms` and the permit requests.
--
-- Some worker must claim again as soon as a limit allows another task to start. If the caller
-- `is_busy`, it may not do so in time, so this function wakes another worker to take over.
local function next_call_hints(next_due, is_busy)
  if is_loaded(limits) then next_due = limits.next_due(next_due, is_busy) end
  local permit_requests = is_loaded(shared) and shared.requests or nil
  if not next_due then return -1, permit_requests end
  return math.max(0, math.floor(next_due - now)), permit_requests
end

return {
  grant_claims = grant_claims,
  find_previous_grant = find_previous_grant,
  choose_tasks = choose_tasks,
  next_call_hints = next_call_hints,
}
