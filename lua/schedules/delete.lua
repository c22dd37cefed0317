--[[
schedules/delete: deletes a schedule, but not the tasks that it has already enqueued.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      the schedule name. Its key is deleted even if it holds no valid schedule
ARGV[2]  version   the version that the schedule must have, or "" to delete it unconditionally
ARGV[3]  revision  the revision that schedules/declare returned. If `version` is given and the
                   revision has changed since, the schedule is not deleted

Returns  1 if the schedule was deleted, else 0

A schedule that is defined in code is recreated when a worker declares it again. For example, a
rollback may remove a schedule that the next deploy brings back. A paused schedule must come back
paused, so STRING schedule-paused:<name> remembers the pause for a week.
]]
--- @once
local PAUSE_KEPT_S = 7 * 24 * 3600
local key = KEYS[1] .. 'schedule:' .. ARG.name
local paused_key = KEYS[1] .. 'schedule-paused:' .. ARG.name
-- Deleting must work when Redis is out of memory. Redis allows this no-op write, and never rejects
-- a script's later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')
local version, what, paused = unpack(redis.pcall('HMGET', key, 'version', 'what', 'paused'))
if ARG.version ~= '' then
  local revision = redis.call('GET', KEYS[1] .. 'schedule-revision') or ''
  if version ~= ARG.version or revision ~= ARG.revision then return 0 end
end

local is_declared = what and string.find(what, '"declared_by":', 1, true)
if is_declared and paused == '1' then
  redis.call('SET', paused_key, '1', 'EX', PAUSE_KEPT_S)
elseif version then
  redis.call('DEL', paused_key)
end
local known = redis.call('ZREM', KEYS[1] .. 'schedules', ARG.name)
return math.max(known, redis.call('UNLINK', key))
