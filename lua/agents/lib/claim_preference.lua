--[[
agents/lib/claim_preference: lets a worker leave a new task to a better worker that is idle.

A worker is better for a task name if its agent has a better track record with such tasks. The
leader stores this comparison in HASH claim-preference, which expires unless it is renewed. The
field " " holds the head start in milliseconds that better workers get. Each worker's field has the
form " <task name>=<better worker>,... ...", and is empty if no other worker is better. Once a task
has waited for the head start, any worker may claim it, so tasks never starve.

STRING claim-idle:<worker> exists if the worker still had a free slot after its last claim. It holds
the queues and routes (task names with their requirements) that the worker asked for. The key lasts
30 seconds, which is enough because idle workers claim at least every 24 seconds. External agents
write the key themselves, and their route * stands for any route without requirements.
]]
--- @import now from lib/clock
--- @import get_queue_settings from tasks/lib/queue
--- @import ready_rank, wake_workers from tasks/lib/ready_lists

-- Returns an object that decides, during one claim call, which tasks `worker` leaves to workers
-- with a better track record. Its `due` field is the earliest time at which `worker` may claim such
-- a task after all. can_serve(routes, list) must return whether a worker with these routes can run
-- the tasks of a ready list.
local function load_preference(worker, can_serve)
  local IDLE_MS = 30000
  local preference = {}
  local head_start_ms, better_workers =
    unpack(redis.pcall('HMGET', KEYS[1] .. 'claim-preference', ' ', worker))
  head_start_ms = math.min(10000, tonumber(head_start_ms) or 0)
  -- These caches avoid repeating the same lookups for each task of a claim.
  local idle, left_to_others = {}, {}

  local function is_idle(other, queue, list)
    if not idle[other] then
      -- Unlike GET, MGET does not fail on a key of the wrong type.
      local text = redis.call('MGET', KEYS[1] .. 'claim-idle:' .. other)[1] or ''
      idle[other] = { string.match(text, '^([^\n]*)\n(.*)') }
    end
    local queues, served = unpack(idle[other])
    if not (queues and string.find(queues, ' ' .. queue .. ' ', 1, true)) then return false end
    if can_serve(served, list) then return true end
    local has_requirement = string.find(list, '@', 1, true)
    return not has_requirement and string.find(served, ' * ', 1, true)
  end

  -- Wakes more workers after the claiming worker has skipped a task in favour of a better worker.
  -- The task may have woken only the claiming worker, so the better worker could still be asleep.
  -- This happens only once per task, or the claiming worker would keep waking itself.
  local function pass_on(queue, list, ready_ms)
    local key = KEYS[1]
      .. 'claim-passed:'
      .. string.format('%s %s %s %.0f', worker, queue, list, ready_ms)
    if redis.call('SET', key, '', 'NX', 'PX', 20000) then wake_workers(queue, list, 8) end
  end

  -- Returns true if the claiming worker should skip a ready list for now. That is the case if the
  -- list's first task has only just become ready, and an idle worker has a better track record with
  -- such tasks.
  function preference.leaves(queue, list)
    if left_to_others[queue .. ' ' .. list] then return true end
    -- A ready list's name is <priority><task name>, optionally followed by "@..." or "~...".
    local task_name = string.match(list, '^.?([^@~]*)')
    local _, stop = string.find(better_workers or '', ' ' .. task_name .. '=', 1, true)
    if not stop then return false end
    local rank = tonumber(redis.call('ZSCORE', KEYS[1] .. 'ready-index:' .. queue, list))
    local ready_ms = rank - tonumber(ready_rank('', list, get_queue_settings(queue).strict))
    -- A task is reserved for preferred workers only for `head_start_ms` after it became ready.
    -- `ready_ms` can lie in the future if the enqueuing client's clock is ahead. Without math.abs,
    -- such a task would stay reserved until Redis's clock had caught up.
    if math.abs(now - ready_ms) >= head_start_ms then return false end
    for other in string.gmatch(string.match(better_workers, '^[^ ]*', stop + 1), '[^,]+') do
      if is_idle(other, queue, list) then
        preference.due = math.min(preference.due or math.huge, ready_ms + head_start_ms)
        pass_on(queue, list, ready_ms)
        left_to_others[queue .. ' ' .. list] = true
        return true
      end
    end
    return false
  end

  function preference.note_claim(queues, served, has_room)
    if not better_workers then return end
    local key = KEYS[1] .. 'claim-idle:' .. worker
    redis.call('DEL', key)
    if has_room then redis.call('SET', key, ' ' .. queues .. ' \n' .. served, 'PX', IDLE_MS) end
  end

  -- This script must work at maxmemory. Redis checks its memory limit only on a script's first
  -- write, so begin with a write that needs no memory.
  if better_workers then redis.call('PERSIST', KEYS[1] .. 'lease') end
  return preference
end

return { load_preference = load_preference }
