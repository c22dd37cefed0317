--[[
tasks/release_worker_claims: releases every claim of a worker that is known to be dead.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  worker    the worker name
ARGV[2]  reason    "crash" to count a crash against each task, or "shutdown" not to
ARGV[3]  cursor    "" to begin, then the cursor from the previous reply, which is "" when done

Returns  {cursor, {released}}, where `released` is the number of claims that this call released

A task that is taken from a live worker runs twice. So call this script only when all of the
worker's processes are known to have ended. Missing heartbeats are not proof of that. Claims that
the scan misses are released when their leases expire.
]]
--- @once
--- @import work_left from lib/work
--- @import flush_changes from tasks/lib/finalize_task
--- @import load_record, runs_under from tasks/lib/record
--- @import release_claim from tasks/lib/release_claim

local crash = ARG.reason == 'crash'
local at = ARG.cursor == '' and '0' or ARG.cursor
local page = redis.call('ZSCAN', KEYS[1] .. 'lease', at, 'COUNT', 100)
local cursor = page[1] == '0' and '' or page[1]
local released = 0
for i = 1, #page[2], 2 do
  if work_left() <= 0 then
    cursor = at -- Keep the old cursor, so that the next call finishes this page.
    break
  end
  local member = page[2][i]
  local task = load_record(string.sub(member, 1, LENGTH.ID))
  -- ZREM must be the first write. At maxmemory, Redis rejects a script only if its first write
  -- needs memory.
  if
    runs_under(task, member)
    and string.match(task.worker, '^[^/]+') == ARG.worker
    and redis.call('ZREM', KEYS[1] .. 'lease', member) == 1
  then
    release_claim(task, crash and 'crashed' or 'released', crash)
    released = released + 1
  end
end
flush_changes()
return { cursor, { released } }
