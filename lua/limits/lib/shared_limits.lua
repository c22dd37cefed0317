--[[
limits/lib/shared_limits: lets all shards count against the same limits, whose state is on shard 0.

limits/lib/limit_state explains limiters. A permit is a permission to start. A task on shard 0 takes
the permits of its concurrency limits during the claim. A task on another shard asks shard 0 for a
single permit that covers all its limiters, including their rates and quotas:

  1. The claim does not start the task, but returns a request (shared.add_request):
     "<id> <ticket> <rank> <flags> <queue> <name>[ <option>]...". The ticket is the time in
     microseconds, and tells the requests of one task apart. A lower rank goes first.
  2. The worker passes the request to shards/grant_permits on shard 0, which charges the limits.
  3. The worker passes the decision to shards/claim_permitted on the task's shard, where the task
     starts (shared.start) or waits (shared.wait).

Everything else goes through shards/lib/outbox: send_to_shard(to, name, ...) causes
handlers[name](...) to run later on the shard `to`, which is a shard number or a task ID.

A rejected task waits on its own shard. The tasks behind it wait without sending requests, so shard
0 knows only the first waiting tasks of each shard. When there is room, shard 0 *invites* the tasks
with the lowest ranks: it reserves capacity for a second, and tells them to ask again. Lost messages
cannot block a limit, because waiting tasks repeat their requests and shard 0 periodically checks
that each concurrency permit is still in use (DUE.PERMIT_CHECK).

  On shard 0
  STRING permit:<id>              the request that was granted. It has FLAG.CANCEL_REQUESTED if the
                                  task is being cancelled
  ZSET limit-remote:<limiter>     ids of rejected tasks, lowest rank first
  STRING remote-request:<id>      the request of such a task, if its limit has a token bucket
  STRING remote-tenant:<id>       the tenant of such a task, or "", if a policy may cancel it
  STRING holders-checked:<id>     the newest permit holder that was verified for this task, see
                                  `checks_holders`
  On other shards
  STRING permit-request:<id>      "<ticket> <entry> <the limiter that it waited for, or ->"
  ZSET limit-waiting:~asking      the tasks that await an answer from shard 0, scored by when their
                                  request times out
  STRING limit-refused:<limiter>  caches a recent rejection, so that later tasks need not ask
  On all shards
  ZSET limit-invited:<limiter>    ids of invited tasks, scored by when the invitation expires
]]
--- @import now, now_us from lib/clock
--- @import limits/lib/limit_state as limits
--- @import first_with_rank, key, read_or_nil from limits/lib/limiter_keys
--- @import is_on_other_shard, send_to_shard from shards/lib/outbox
--- @import change_counter from tasks/lib/queue
--- @import add_markers from tasks/lib/ready_lists
--- @import add_flag, has_flag, load_record, option from tasks/lib/record

local INVITED_MS = 1000 -- how long a limiter's capacity stays reserved for a woken task
local ASK_AGAIN_MS = 5000 -- how long until an unanswered or rejected request is repeated
local CHECK_MS = 10000 -- how often to check that a permit is still in use
-- How long shard 0 remembers the waiting tasks of other shards after the last rejection.
local KEPT_MS = 60000
local ASKING = '~asking' -- a pseudo-limiter for tasks that await a decision from shard 0
local handlers = {}
local shared = { handlers = handlers, requests = {} }

local function integer_text(number)
  return string.format('%.0f', number)
end

-- Invitations, which briefly reserve capacity for a task that a limiter wakes -------------------

-- Reserves capacity in a limiter for a task, for INVITED_MS.
function shared.invite(limiter, id)
  redis.call('ZADD', key('limit-invited:', limiter), integer_text(now + INVITED_MS), id)
  redis.call('PEXPIRE', key('limit-invited:', limiter), ASK_AGAIN_MS)
end

local function is_invited(limiter, id)
  return read_or_nil('ZSCORE', key('limit-invited:', limiter), id) ~= nil
end

shared.is_invited = is_invited

-- Returns the number of woken tasks for which a limiter has reserved capacity. Returns 0 if the
-- task `id` has such a reservation itself, since it need not leave room for the others.
function shared.places_kept(limiter, id)
  redis.call('ZREMRANGEBYSCORE', key('limit-invited:', limiter), '-inf', now)
  if id and is_invited(limiter, id) then return 0 end
  return redis.call('ZCARD', key('limit-invited:', limiter))
end

-- Ends all reservations of limiter capacity for a task. Returns one of the limiters that had such
-- a reservation, or nil.
function shared.end_invitations(task)
  local inviting_limiter = nil
  for _, limiter in ipairs(limits.limiters_of(task)) do
    if read_or_nil('ZREM', key('limit-invited:', limiter), task.id) == 1 then
      inviting_limiter = limiter
    end
  end
  return inviting_limiter
end

-- The state of shared limits on shard 0 ---------------------------------------------------------

-- Parses a permit request into a table that the limit checks can use in place of a task record.
-- Returns nil if the request is malformed.
function shared.parse_request(text)
  local id, ticket, rank, flags, queue, name, options =
    string.match(text, '^(%w+) (%d+) (%S+) (%S+) (%S+) (%S+)(.*)$')
  if not id or #id ~= LENGTH.ID then return nil end
  return {
    id = id,
    ticket = ticket,
    rank = rank,
    flags = flags,
    queue = queue,
    name = name,
    options = options,
    is_remote = true,
  }
end

local function format_request(task, options)
  return table.concat({ task.id, task.ticket, task.rank, task.flags, task.queue, task.name }, ' ')
    .. options
end

function shared.load_permit(id)
  return shared.parse_request(read_or_nil('GET', key('permit:', id)) or '')
end

local function check_later(id)
  redis.call('ZADD', KEYS[1] .. 'due', integer_text(now + CHECK_MS), DUE.PERMIT_CHECK .. id)
end

function shared.save_permit(task)
  redis.call('SET', key('permit:', task.id), format_request(task, task.options))
  if has_flag(task, FLAG.HOLDS_PERMITS) then return check_later(task.id) end
  -- Let the record expire, since the task holds no concurrency permit to release later. The
  -- record is only needed briefly, so that a retried request is not charged twice.
  redis.call('PEXPIRE', key('permit:', task.id), ASK_AGAIN_MS)
end

function shared.release_permit(permit)
  redis.call('DEL', key('permit:', permit.id))
  redis.call('ZREM', KEYS[1] .. 'due', DUE.PERMIT_CHECK .. permit.id)
  limits.release(permit)
end

-- Asks a task's shard whether the task still uses its permit. Handles the timer DUE.PERMIT_CHECK.
function shared.check_permit(id)
  local permit = shared.load_permit(id)
  if not permit then return end
  send_to_shard(id, 'check-permit', id, permit.ticket)
  check_later(id)
end

-- Records that a limiter has rejected a task of another shard, so that invite_best can wake the
-- task when there is room.
function shared.add_remote(limiter, task, wake_ms, competes)
  redis.call('ZADD', key('limit-remote:', limiter), task.rank, task.id)
  redis.call('PEXPIRE', key('limit-remote:', limiter), KEPT_MS)
  local limit = limits.get(limiter)
  if not competes then
    redis.call('DEL', key('remote-tenant:', task.id))
  elseif limit and limit.policy ~= LIMIT_POLICY.QUEUE then
    local tenant = option(task, OPTION.TENANT) or ''
    redis.call('SET', key('remote-tenant:', task.id), tenant, 'PX', KEPT_MS)
  end
  if limit and limit.refills then
    local request = format_request(task, task.options)
    redis.call('SET', key('remote-request:', task.id), request, 'PX', KEPT_MS)
  end
  limits.wake_at(limiter, wake_ms)
end

-- Returns whether a waiting task of another shard is known to belong to `tenant`. A nil `tenant`
-- matches tasks without a tenant.
function shared.has_tenant(id, tenant)
  return read_or_nil('GET', key('remote-tenant:', id)) == (tenant or '')
end

-- Wakes a worker if this call has set a limiter's timer. Timers only fire when a worker calls the
-- shard, and the workers may have no other reason to call shard 0.
function shared.announce_wake_time(task)
  if limits.next_wake_ms then add_markers(task.queue, '*', 1) end
end

-- Returns the permit request of a limiter's first waiting task, if that task is on another shard
-- and the limiter's quota refills gradually. Otherwise returns nil.
--
-- The request contains the task's cost, so the caller can wait until the quota covers that cost.
-- If woken earlier, the task would be rejected again, and cheaper tasks could overtake it
-- forever.
local function first_remote(limiter, local_rank)
  if not (limits.get(limiter) or {}).refills then return nil end
  local id, rank = first_with_rank(key('limit-remote:', limiter))
  if not id or local_rank and local_rank <= rank then return nil end
  return shared.parse_request(read_or_nil('GET', key('remote-request:', id)) or '')
end

-- Wakes as many waiting tasks as a limiter has room for, in order across all shards. A task on
-- shard 0 moves back to its ready list. A task on another shard is told to request its permit
-- again.
local function invite_best(limiter)
  local first_entry, first_rank = first_with_rank(key('limit-waiting:', limiter))
  local first_task = first_entry and load_record(string.sub(first_entry, 1, LENGTH.ID))
  local room, wake_ms = limits.free_places(limiter, first_remote(limiter, first_rank) or first_task)
  limits.first_waiting = limits.first_waiting or first_task
  for _ = 1, room - shared.places_kept(limiter) do
    local local_entry, local_rank = first_with_rank(key('limit-waiting:', limiter))
    local remote_id, remote_rank = first_with_rank(key('limit-remote:', limiter))
    if remote_id and (not local_entry or remote_rank < local_rank) then
      redis.call('ZREM', key('limit-remote:', limiter), remote_id)
      shared.invite(limiter, remote_id)
      send_to_shard(remote_id, 'invite', remote_id, limiter)
    elseif limits.move_back(limiter, 1) == 0 then
      break
    end
  end
  local is_empty = limits.clean_up_if_empty(limiter)
    and redis.call('EXISTS', key('limit-remote:', limiter)) == 0
  if not is_empty then limits.wake_at(limiter, math.max(wake_ms, now + 1)) end
end

-- Starts to verify that a limiter's permit holders on other shards are still running. Returns
-- true if `task` must wait for the result.
--
-- A holder may have ended while its release message is still on the way to shard 0. A policy such
-- as skip must not cancel a task because of that holder. So shard 0 pings each holder's shard,
-- whose reply arrives after any pending releases.
function shared.checks_holders(task, limiter)
  local HOLDERS_MAX = 100
  local seen_shards = {}
  local holders = {} -- the ID of the newest task with a permit on each other shard
  local checked = read_or_nil('GET', key('holders-checked:', task.id))
  if checked and redis.call('ZSCORE', key('permits:', limiter), checked) then return false end
  for _, id in ipairs(redis.call('ZREVRANGE', key('permits:', limiter), 0, HOLDERS_MAX - 1)) do
    local shard = string.sub(id, 10, 11) -- A task ID has its shard number after the timestamp.
    if not seen_shards[shard] and shared.load_permit(id) then
      seen_shards[shard] = true
      holders[#holders + 1] = id
    end
  end
  if #holders == 0 then return false end
  handlers['holder-checked'](task.id, limiter, holders[1], unpack(holders))
  return true
end

-- Answers the ping from checks_holders, on a permit holder's shard. Messages between shards keep
-- their order, so shard 0 gets this shard's pending permit releases before the answer.
handlers['check-holder'] = function(...)
  send_to_shard(0, 'holder-checked', ...)
end

-- Continues checks_holders on shard 0, by pinging the shard of the next permit holder. Once all
-- shards have answered, tells the waiting task `id` to try again.
handlers['holder-checked'] = function(id, limiter, newest, next_holder, ...)
  if next_holder then
    return send_to_shard(next_holder, 'check-holder', id, limiter, newest, ...)
  end
  redis.call('SET', key('holders-checked:', id), newest, 'PX', ASK_AGAIN_MS)
  if is_on_other_shard(id) then return send_to_shard(id, 'invite', id, limiter) end
  if (load_record(id) or {}).state == STATE.READY then handlers.invite(id, limiter) end
end

-- Releases a task's permit, but only if the permit was requested earlier than `before` (in
-- microseconds). This message may arrive late, and must not release the permit of a later run.
function handlers.release(id, before)
  local permit = shared.load_permit(id)
  if not permit or tonumber(permit.ticket) >= tonumber(before) then return end
  shared.release_permit(permit)
  shared.announce_wake_time(permit)
end

-- Removes a task of another shard from a limiter's waiting tasks, and frees any capacity reserved
-- for it. Its shard sends this message when the task is no longer ready.
function handlers.withdraw(id, limiter)
  local has_waited = redis.call('ZREM', key('limit-remote:', limiter), id) == 1
  local was_invited = redis.call('ZREM', key('limit-invited:', limiter), id) == 1
  if was_invited or has_waited and (limits.get(limiter) or {}).refills then limits.wake(limiter) end
end

function handlers.spend(limiter, extra, started_ms)
  limits.correct_spent(limiter, tonumber(extra), tonumber(started_ms))
end

-- Sends a pause to all other shards, by way of shard 0, which knows how many there are.
function shared.spread_pause(limiter, until_ms)
  if not limits.is_shard_0 then
    return send_to_shard(0, 'pause', limiter, integer_text(until_ms))
  end
  local shards = tonumber(read_or_nil('HGET', KEYS[1] .. 'meta', 'shards') or 1) or 1
  for shard = 1, shards - 1 do
    send_to_shard(shard, 'pause', limiter, integer_text(until_ms))
  end
end

function handlers.pause(limiter, until_ms)
  limits.pause(limiter, tonumber(until_ms))
  if limits.is_shard_0 then shared.spread_pause(limiter, tonumber(until_ms)) end
end

-- Functions that run on shards other than shard 0 -----------------------------------------------

-- Returns the limiters for which a task must request a permit from shard 0.
function shared.limiters_to_ask(task)
  local limiters = {}
  if has_flag(task, FLAG.HOLDS_PERMITS) then return limiters end
  for _, limiter in ipairs(limits.limiters_of(task)) do
    local limit = limits.get(limiter)
    local is_remote = limit and limit.is_remote
    -- A task already charged for its rates and quotas needs only concurrency permits.
    if is_remote and (limit.concurrency > 0 or not has_flag(task, FLAG.PAID_LIMITS)) then
      limiters[#limiters + 1] = limiter
    end
  end
  return limiters
end

-- Avoids a permit request that shard 0 would reject. If a limiter has recently rejected a task
-- that is ahead of `task`, returns that limiter and when to ask again. Otherwise returns nil.
function shared.known_refusal(task, entry, limiters)
  local refusing_limiter = nil
  for _, limiter in ipairs(limiters) do
    if is_invited(limiter, task.id) then return nil end
    if not refusing_limiter and redis.call('EXISTS', key('limit-refused:', limiter)) == 1 then
      local _, first_rank = first_with_rank(key('limit-waiting:', limiter))
      local is_behind = first_rank and first_rank <= tonumber(limits.waiting_rank(task, entry))
      if is_behind then refusing_limiter = limiter end
    end
  end
  return refusing_limiter, now + ASK_AGAIN_MS
end

-- Adds a task's permit request to `shared.requests`, which the worker passes to shard 0. Until
-- the decision arrives, the task waits in limit-waiting:~asking.
function shared.add_request(task, entry)
  local options = ' ' .. OPTION.COST .. '=' .. limits.cost_of(task)
  for _, letter in ipairs({ OPTION.TENANT, OPTION.LIMITS }) do
    if option(task, letter) then
      options = options .. ' ' .. letter .. '=' .. option(task, letter)
    end
  end
  task.ticket = integer_text(now_us)
  task.rank = limits.waiting_rank(task, entry)
  shared.requests[#shared.requests + 1] = format_request(task, options)
  local waited_for = shared.end_invitations(task) or '-'
  local open_request = task.ticket .. ' ' .. entry .. ' ' .. waited_for
  redis.call('SET', key('permit-request:', task.id), open_request, 'PX', ASK_AGAIN_MS)
  redis.call('ZADD', key('limit-waiting:', ASKING), integer_text(now + ASK_AGAIN_MS), entry)
  redis.call('SADD', KEYS[1] .. 'limits-with-waiting', ASKING)
  limits.wake_at(ASKING, now + ASK_AGAIN_MS)
end

-- Closes a permit request. Returns the task, its ready list entry and the limiter that it waited
-- for, or nil if the request is no longer open.
function shared.end_request(id, ticket)
  local open_ticket, entry, waited_for =
    string.match(read_or_nil('GET', key('permit-request:', id)) or '', '^(%d+) (%S+) (.+)')
  if open_ticket ~= ticket then return nil end
  redis.call('DEL', key('permit-request:', id))
  if redis.call('ZREM', key('limit-waiting:', ASKING), entry) == 0 then return nil end
  limits.clean_up_if_empty(ASKING)
  local task = load_record(id)
  if task and task.state == STATE.READY then return task, entry, waited_for end
  return nil
end

-- Moves up to `amount` waiting tasks back to their ready lists. The next claim then requests
-- their permits from shard 0.
local function let_next_ask(limiter, amount)
  redis.call('ZREMRANGEBYSCORE', key('limit-invited:', limiter), '-inf', now - ASK_AGAIN_MS)
  redis.call('DEL', key('limit-refused:', limiter))
  if limits.move_back(limiter, amount) > 0 and not limits.clean_up_if_empty(limiter) then
    limits.wake_at(limiter, now + limits.LATE_MS)
  end
end

-- Records on a task that shard 0 has granted its permit. Also lets two more waiting tasks request
-- permits, so that this shard quickly ramps up to the available capacity.
function shared.start(task, flags)
  for _, limiter in ipairs(shared.limiters_to_ask(task)) do
    let_next_ask(limiter, 2)
  end
  local GRANTED = FLAG.HOLDS_PERMITS .. FLAG.EXCLUSIVE .. FLAG.PAID_LIMITS
  for flag in string.gmatch(flags, '[' .. GRANTED .. ']') do
    add_flag(task, flag)
  end
end

-- Makes a task wait after its permit request failed. `limiter` is the limiter that rejected the
-- task, or "-" if shard 0 did not answer. `waited_for` is the limiter that the task had waited
-- for before this request, or "-".
function shared.wait(task, entry, limiter, waited_for)
  if limiter == '-' then limiter = shared.limiters_to_ask(task)[1] end
  -- Return the task to its ready list if shard 0 has already said that there is room again. That
  -- message can arrive before the earlier rejection does.
  if not limiter or is_invited(limiter, task.id) then return limits.push_by_age(task, entry) end
  if waited_for ~= limiter and waited_for ~= '-' then let_next_ask(waited_for, 1) end
  redis.call('ZREM', KEYS[1] .. 'due', DUE.LIMIT_ROOM .. limiter)
  limits.add_waiting(limiter, { task, entry }, now + ASK_AGAIN_MS, waited_for == limiter)
  local limit = limits.get(limiter)
  -- Cache the rejection, so that the tasks behind this one wait without asking shard 0. Do not
  -- cache it under a policy that cancels tasks, since shard 0 must then decide about each task.
  -- Do not cache it under a quota either, since a cheaper task may still fit.
  if limit and limit.policy == LIMIT_POLICY.QUEUE and limit.quota == 0 then
    redis.call('SET', key('limit-refused:', limiter), 1, 'PX', ASK_AGAIN_MS)
  end
end

-- Moves tasks back to their ready lists if shard 0 has not answered their permit requests within
-- ASK_AGAIN_MS.
local function retry_lost_requests()
  local lost = redis.call('ZCOUNT', key('limit-waiting:', ASKING), '-inf', now)
  if lost > 0 then limits.move_back(ASKING, math.min(lost, limits.WAKE_MAX)) end
  if not limits.clean_up_if_empty(ASKING) then
    limits.wake_at(ASKING, lost > limits.WAKE_MAX and now or now + limits.LATE_MS)
  end
end

-- Handles shard 0's message that a limiter has room for a task, by moving the task back to its
-- ready list. If the task is no longer ready, tells shard 0 to free the reserved capacity.
function handlers.invite(id, limiter)
  local task = load_record(id)
  if not task or task.state ~= STATE.READY then
    send_to_shard(0, 'withdraw', id, limiter)
    return let_next_ask(limiter, 1)
  end
  shared.invite(limiter, id)
  redis.call('DEL', key('limit-refused:', limiter))
  for _, entry in ipairs({ limits.entries_of(task) }) do
    if read_or_nil('ZREM', key('limit-waiting:', limiter), entry) == 1 then
      limits.push_by_age(task, entry)
      change_counter(task.queue, 'invited', 1)
    end
  end
  if not limits.clean_up_if_empty(limiter) then limits.wake_at(limiter, now + limits.LATE_MS) end
end

-- Answers shard 0's periodic check of a permit. Tells shard 0 to release the permit, unless the
-- task still uses it or is still waiting for the answer to its permit request.
handlers['check-permit'] = function(id, ticket)
  local task = load_record(id)
  if task and has_flag(task, FLAG.HOLDS_PERMITS) then return end
  if redis.call('EXISTS', key('permit-request:', id)) == 1 then return end
  send_to_shard(0, 'release', id, integer_text(ticket + 1))
end

-- Implements limits.wake for a limit that is shared between shards.
function shared.wake(limiter)
  if limiter == ASKING then return retry_lost_requests() end
  if limits.is_shard_0 then return invite_best(limiter) end
  local until_ms = limits.paused_until(limiter)
  if until_ms then return limits.wake_at(limiter, until_ms) end
  let_next_ask(limiter, 8)
end

return shared
