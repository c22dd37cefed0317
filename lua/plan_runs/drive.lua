--[[
plan_runs/drive: makes a task the driver of a plan, and may ask to wake it at the next change.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  plan      its name
ARGV[2]  id        the task
ARGV[3]  replaces  "" or an earlier driver, which the caller knows to have ended
ARGV[4]  seen      "", or a count of changes: if there was no further one, the next wakes the task
ARGV[5]  terms     of a new driver: "<1 if it has a budget, else 0> <its tenant>"

Returns  {driver, changes}  see plan_runs/lib/plan_changed; another driver: nothing was changed
         {}                 there is no such plan
]]
local key = KEYS[1] .. 'plan:' .. ARG.plan
-- This must work on a full Redis, which allows this first write and then all later ones.
redis.call('PERSIST', key)
local plan_id, driver, changes = unpack(redis.call('HMGET', key, 'id', 'driver', 'changes'))
if not plan_id then return {} end
changes = changes or '0'
if driver and driver ~= ARG.id and driver ~= ARG.replaces then return { driver, changes } end
if driver ~= ARG.id then redis.call('HSET', key, 'driver', ARG.id, 'terms', ARG.terms) end
if ARG.seen == changes then redis.call('HSET', key, 'sleeper', ARG.id) end
return { ARG.id, changes }
