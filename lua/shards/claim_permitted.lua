--[[
shards/claim_permitted: claims the tasks that shard 0 has permitted, and lets the others wait.

KEYS[1]  root         prefix of every key of the shard

ARGV[1]  claimant     the name of the claiming worker
ARGV[2]  nonce        a unique ID for this call, which must stay the same in a retry
ARGV[3]  lease_ms     the duration of each lease
ARGV[4...] decisions  the reply of shards/grant_permits. If shard 0 did not answer, pass "<id>
                      <ticket> wait -" for each request

Returns  the same reply as tasks/claim, but never with permit requests

Limits that span all shards are checked on shard 0; see limits/lib/shared_limits.

A permit is released if its task is no longer waiting for it, or may no longer start.
]]
--- @import now from lib/clock
--- @import limits/lib/limit_admission as admission
--- @import limits/lib/limit_state as limits
--- @import limits/lib/shared_limits as shared
--- @import send_to_shard from shards/lib/outbox
--- @import flush_changes from tasks/lib/finalize_task
--- @import find_previous_grant, grant_claims from tasks/lib/grant_claims
--- @import get_queue_settings from tasks/lib/queue
--- @import has_flag, load_record from tasks/lib/record

local function may_start(task)
  return not get_queue_settings(task.queue).paused
    and redis.call('EXISTS', KEYS[1] .. 'read-only') == 0
    and not admission.find_refusal(task)
end

-- Applies shard 0's answer to one task's permit request. Returns the task if it may start.
local function apply(id, ticket, what, detail)
  local task, entry, waited_for = shared.end_request(id, ticket)
  if task and what == 'ok' and may_start(task) then
    admission.charge(task)
    shared.start(task, detail)
    return task
  end
  -- `task` is nil if shard 0's answer is outdated. The granted permits are then normally released
  -- below. Keep them if the task holds permits from an earlier call, for example after a crash.
  local is_in_use = not task
    and has_flag(load_record(id) or { flags = FLAG.NONE }, FLAG.HOLDS_PERMITS)
  if (what == 'ok' or detail == '-') and not is_in_use then
    send_to_shard(0, 'release', id, string.format('%.0f', ticket + 1))
  end
  if not task then return nil end
  if what == 'ok' then
    limits.push_by_age(task, entry)
  elseif what == 'skipped' or what == 'gave-way' then
    local has_gone = admission.cancel_waiting(task, detail, what)
    -- If the cancelled task has not ended, it still has clean-up steps to run. Requeue it, so that
    -- it asks for a permit again.
    if not has_gone then limits.push_by_age(task, entry) end
  else
    shared.wait(task, entry, detail, waited_for)
  end
  return nil
end

local reply = find_previous_grant(ARG.claimant, ARG.nonce)
local waited_ms
if not reply then
  -- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
  -- only if its first write needs memory, and PERSIST needs none.
  redis.call('PERSIST', KEYS[1] .. 'lease')
  local tasks = {}
  for at = ARG_INDEX.decisions, #ARGV do
    tasks[#tasks + 1] = apply(string.match(ARGV[at], '^(%w+) (%d+) (%S+) (%S+)$'))
  end
  reply, waited_ms = grant_claims(tasks, ARG.claimant, ARG.nonce, tonumber(ARG.lease_ms))
  flush_changes()
end
local next_due = limits.next_wake_ms
local wait_ms = next_due and math.max(0, next_due - now) or -1
local routes = tonumber(redis.call('GET', KEYS[1] .. 'routes-version')) or 0
return { reply, wait_ms, 0, routes, waited_ms or -1 }
