--[[
run_cache/read_answer: returns the journal entry that was added while a cached handler waited.

A worker that has kept the handler in memory uses this entry to continue without a replay.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  member    the claim under which the handler began to wait, as "<task ID>|<fencing token>"

Returns  {entry, has_open_waits}. `entry` is the new journal entry, or "" if there is none.
         `has_open_waits` is 1 if some of the task's parallel waits are still open, else 0.
         {} if a replay is needed, because there are several new entries, writes were lost, or the
         task is no longer reserved for the caller.

See run_cache/lib/reservation.
]]
--- @import run_cache/lib/reservation as reservation

local id = string.sub(ARG.member, 1, LENGTH.ID)
local found = reservation.of_claim(ARG.member)
local length, last_write = reservation.journal_end(id)
if not found or last_write ~= found.last_write then return {} end

local entry = ''
if length == found.length + 1 then
  entry = redis.call('HGET', KEYS[1] .. 'journal:' .. id, string.format('%d', length)) or '?'
elseif length ~= found.length then
  return {}
end
return { entry, redis.call('HEXISTS', KEYS[1] .. 'checkpoint:' .. id, 'wait') }
