--[[
tasks/adopt: tells whether a task is cancelled, and lets its cancel reach a session or a task.

A task *owns* its questions and the sessions that it has opened. A cancel reaches them, and the
tasks of the durable listeners that work on them, like children. They are listed in needs:<id>, and
marked by the field a:<adopted ID> of spawned:<id>. Unlike children, they are not retained.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  owner     the ID of the owning task
ARGV[2]  adopted   the ID of a session or task, or "" only to read the owner's state
ARGV[3]  question  if `adopted` answers a question, a name for it. The field q:<question> then has
                   the task's ID, so that a repeat of the question finds it. Otherwise ""

Returns  1 if the owner is cancelled, and `adopted` is being cancelled too. Otherwise 0, also if
         there is no such task
]]
--- @import cancel_task from tasks/lib/cancel
--- @import flush_changes from tasks/lib/finalize_task
--- @import write_flag from tasks/lib/needs
--- @import has_flag, load_record from tasks/lib/record
--- @import tasks/lib/retention as retention

local owner = load_record(ARG.owner)
if not owner then return 0 end
local key = KEYS[1] .. 'spawned:' .. owner.id
local is_cancelled = owner.state == STATE.CANCELLED
  or has_flag(owner, FLAG.CANCEL_REQUESTED)
  or tonumber(redis.call('HGET', key, 'cancelled_version')) == tonumber(owner.version)
if ARG.adopted == '' then return is_cancelled and 1 or 0 end

-- This no-op write lets the script run even when Redis is out of memory.
redis.call('PERSIST', KEYS[1] .. 'lease')
if is_cancelled then
  retention.cancel_adopted(ARG.adopted, cancel_task)
  flush_changes()
  return 1
end
if owner.state == STATE.SUCCEEDED then return 0 end
if ARG.question ~= '' then redis.call('HSET', key, 'q:' .. ARG.question, ARG.adopted) end
if redis.call('HSETNX', key, 'a:' .. ARG.adopted, 1) == 1 then
  -- The cancel of a flow reaches only its nodes, so this node has to pass it on.
  redis.call('HSET', key, 'outside_flow', 1)
  redis.call('RPUSH', KEYS[1] .. 'needs:' .. owner.id, ARG.adopted)
  write_flag(owner, FLAG.NEEDS_OTHERS)
end
return 0
