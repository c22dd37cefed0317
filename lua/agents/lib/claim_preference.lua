--[[
agents/lib/claim_preference: lets a claimant leave a new task to an idle agent with a better track record.

The leader writes HASH claim-preference, which expires without it: field ' ' is the head start in ms, the field of a
worker is " <task name>=<better worker>,... ...", and empty for one that is only better than others. A task that has
been ready for the head start goes to anybody, so none starves, and a backlog is drained by all.

STRING claim-idle:<worker> holds the queues and routes of its last claim, if that left it room. Idle workers claim
at least every 24 s. Agents outside workers write it themselves; their route * is any without requirements.
]]
local preference = {}
do
  local IDLE_MS = 30000
  local stored = redis.pcall('HMGET', KEYS[1] .. 'claim-preference', ' ', worker)
  local head_start_ms, own = math.min(10000, tonumber(stored[1] or '') or 0), stored[2]
  local idle, left = {}, {} -- one claim asks about the same agents and lists for each task that it takes

  local function is_idle(other, queue, list)
    idle[other] = idle[other]
      or {
        string.match(
          redis.call('MGET', KEYS[1] .. 'claim-idle:' .. other)[1] or '',
          '^([^\n]*)\n(.*)'
        ),
      }
    local queues, served = idle[other][1], idle[other][2]
    if not (queues and string.find(queues, ' ' .. queue .. ' ', 1, true)) then return false end
    return serves(served, list)
      or string.find(served, ' * ', 1, true) and not string.find(list, '@', 1, true)
  end

  -- The caller may have taken the marker that would have woken the better agent. It adds markers only once for a
  -- task, or it would wake itself again and again.
  local function pass_on(queue, list, ready_ms)
    local key = KEYS[1]
      .. 'claim-passed:'
      .. worker
      .. ' '
      .. queue
      .. ' '
      .. list
      .. string.format(' %.0f', ready_ms)
    if redis.call('SET', key, '', 'NX', 'PX', 20000) then wake_workers(queue, list, 8) end
  end

  -- Whether the caller leaves the first task of a list to somebody else for now.
  function preference.leaves(queue, list)
    if left[queue .. ' ' .. list] then return true end
    local _, stop = string.find(own or '', ' ' .. string.match(list, '^.?([^@~]*)') .. '=', 1, true)
    if not stop then return false end
    local rank = tonumber(redis.call('ZSCORE', KEYS[1] .. 'ready-index:' .. queue, list))
    local ready_ms = rank - tonumber(ready_rank('', list, get_queue_settings(queue).strict))
    if math.abs(now - ready_ms) >= head_start_ms then return false end -- abs: a producer's clock may be ahead
    for other in string.gmatch(string.match(own, '^[^ ]*', stop + 1), '[^,]+') do
      if is_idle(other, queue, list) then
        preference.due = math.min(preference.due or math.huge, ready_ms + head_start_ms)
        pass_on(queue, list, ready_ms)
        left[queue .. ' ' .. list] = true
        return true
      end
    end
    return false
  end

  function preference.note_claim(queues, served, has_room)
    if not own then return end
    local key = KEYS[1] .. 'claim-idle:' .. worker
    redis.call('DEL', key)
    if has_room then redis.call('SET', key, ' ' .. queues .. ' \n' .. served, 'PX', IDLE_MS) end
  end

  if own then redis.call('PERSIST', KEYS[1] .. 'lease') end -- first, as Redis allows it at maxmemory
end
