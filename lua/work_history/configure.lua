--[[
work_history/configure: changes one setting of the work history.

KEYS[1]  root      prefix of every key of the shard. Call this script only on shard 0

ARGV[1]  field     "rule:<name>" for a rule that selects events to record, or "head-start" for how
                   long new tasks are reserved for agents with a better track record
ARGV[2]  value     the value as JSON, or "" to delete the setting

Returns  1 on success, or 0 if a new rule was rejected because there are already 100 rules

The setting is stored as "<since_ms> <value>", where since_ms is when it was first set. A rule
applies only to events from since_ms on. Replacing a rule keeps that time, so that older events that
are still unprocessed are not skipped.

coordq/coordination/memory/work_history/recorder_settings.py parses the stored settings by position.
]]
--- @once
--- @import now from lib/clock

local RULES_MAX = 100
local key = KEYS[1] .. 'recorder:settings'
if ARG.value == '' then
  redis.call('HDEL', key, ARG.field)
  return 1
end
local before = redis.call('HGET', key, ARG.field)
local rules = redis.call('HLEN', key) - redis.call('HEXISTS', key, 'head-start')
if not before and ARG.field ~= 'head-start' and rules >= RULES_MAX then return 0 end
local since_ms = string.match(before or '', '^(%d+) ') or string.format('%.0f', now)
redis.call('HSET', key, ARG.field, since_ms .. ' ' .. ARG.value)
return 1
