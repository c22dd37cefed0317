--[[
run_cache/lib/reservation: reserves a waiting task for the process that has its run in memory.

Such a task is suspended or scheduled like any other, and later becomes ready in its usual list. So
it keeps its priority, and has to pass its limits again. Any other process that tries to claim the
task hands it over to the reserving process, see tasks/lib/reroute. Otherwise the task would be
replayed while the `with` and `finally` blocks of its earlier run are still open.

STRING cached:<id> is "<process> <fence> <length> <last_write>". The last two fields are the
journal's length and the ID of its last write at the time when the claim ended. The key expires
unless the process renews it. The task has FLAG.CACHED until its run is evicted, or until its next
claim.

coordq/work/explain/api.py parses the stored reservation by position.
]]
local reservation = { TTL_MS = 2000 }

-- Returns the length of a task's journal, and the ID of the journal's last write ("-" if there is
-- none). See journal/lib/writes.
function reservation.journal_end(id)
  local stored = redis.pcall('HMGET', KEYS[1] .. 'journal:' .. id, 'length', 'last_write')
  return tonumber(stored[1] or 0) or 0, stored[2] or '-'
end

-- Reserves a task for its current worker process, which keeps the suspended handler in its run
-- cache. The caller must set FLAG.CACHED.
function reservation.create(task)
  local length, last_write = reservation.journal_end(task.id)
  local text = string.format('%s %s %d %s', task.worker, task.fence, length, last_write)
  redis.call('SET', KEYS[1] .. 'cached:' .. task.id, text, 'PX', reservation.TTL_MS)
end

-- Returns the reservation of a task, or nil.
function reservation.get(id)
  -- Unlike GET, MGET does not fail if the key has the wrong type.
  local text = redis.call('MGET', KEYS[1] .. 'cached:' .. id)[1] or ''
  local process, fence, length, last_write = string.match(text, '^(%S+) (%d+) (%d+) (.+)$')
  if not process then return nil end
  return { process = process, fence = fence, length = tonumber(length), last_write = last_write }
end

-- Returns the task's reservation if it was created when this claim ("id|fence") ended, or else nil.
function reservation.of_claim(member)
  local found = reservation.get(string.sub(member, 1, LENGTH.ID))
  return found and found.fence == string.sub(member, LENGTH.ID + 2) and found or nil
end

-- Returns when the task was handed over to `process`, the process that has the task in its run
-- cache. A handover happens when another process tries to claim the task. Returns nil if no
-- handover is pending.
function reservation.handed_over_at(id, process)
  local offered = tonumber(redis.pcall('ZSCORE', KEYS[1] .. 'reroute:' .. process, id) or '')
  local is_current = offered and offered == tonumber(redis.call('ZSCORE', KEYS[1] .. 'due', id))
  return is_current and offered - reservation.TTL_MS or nil
end

return reservation
