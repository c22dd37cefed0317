--[[
schedules/set: creates or changes a schedule, if it has not changed since the caller read it.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      the schedule
ARGV[2]  seen      the version to replace; 0 if the schedule must not exist yet
ARGV[3]  what      its definition: JSON, see coordq/work/schedules/model.py
ARGV[4]  anchor    the time from which intervals are counted, in milliseconds since 1970
ARGV[5]  next      the first occurrence, milliseconds since 1970, or inf if the schedule is paused
                   or has ended
ARGV[6]  paused    1 if the schedule is paused, else 0
ARGV[7]  seen_next the next occurrence as the caller read it, or inf
ARGV[8]  kept      the occurrences that are due but have not fired yet, as "<now_ms> <occurrence_ms>
                   ...", or "" if there are none

Returns  {"ok", version}       this call or an earlier call made the change
         {"changed", version}  nothing was written, because the schedule has been changed, fired or
                               deleted since the caller read it. A deleted schedule has version 0

ZSET schedules scores each name by its next occurrence. HASH schedule:<name> stores the arguments
`what`, `anchor`, `paused` and `kept`, and these fields:

  version       grows with each change
  added         when the schedule was created
  checked       when schedules/fire last checked for missed occurrences
  missed_until  the time up to which occurrences count as missed
  fired         how many runs were enqueued
  skipped       how many occurrences were skipped, for example because of an overlap
  missed        how many occurrences were dropped because nothing fired them in time
  last          the time of the last occurrence that fired
  note          the time and reason of the last skip
  blocked_by    the ID of the run that caused that skip, or ""
  runs          the latest runs, one on each line, see tasks/lib/finalize_task

Changing the definition keeps the past runs.
]]
--- @once
--- @guard layout_error from lib/layout
--- @import now, now_us from lib/clock

local name = ARG.name
local seen = tonumber(ARG.seen)
local key = KEYS[1] .. 'schedule:' .. name
local stored_version, what, anchor, paused =
  unpack(redis.call('HMGET', key, 'version', 'what', 'anchor', 'paused'))
local version = tonumber(stored_version) or 0
if version ~= seen then
  local is_repeated = what == ARG.what and anchor == ARG.anchor and paused == ARG.paused
  return { is_repeated and 'ok' or 'changed', version }
end
-- Reject the update if the schedule's next due time has changed since the caller read it. An
-- occurrence may have fired meanwhile, and the update would make that occurrence due again.
if seen ~= 0 and redis.call('ZSCORE', KEYS[1] .. 'schedules', name) ~= ARG.seen_next then
  return { 'changed', version }
end
-- Recomputing the next occurrence after a clock jump must work when Redis is out of memory. Redis
-- allows this no-op write, and never rejects a script's later writes.
if what == ARG.what then redis.call('PERSIST', key) end
-- Base the version on the clock, so that a deleted and recreated schedule never reuses a version.
version = math.max(seen + 1, now_us)
redis.call('ZADD', KEYS[1] .. 'schedules', ARG.next, name)
redis.call(
  'HSET',
  key,
  'version',
  string.format('%.0f', version),
  'what',
  ARG.what,
  'anchor',
  ARG.anchor,
  'paused',
  ARG.paused,
  'kept',
  ARG.kept
)
redis.call('HSETNX', key, 'added', now)
return { 'ok', version }
