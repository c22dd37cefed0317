--[[
tasks/lib/idle_peers: lets a process leave ready tasks to its idle peers.

*Peers* are worker child processes that serve the same queues and tasks. A process opts in by ending
the `served` argument of tasks/claim with "=<peers>,<load> ".

<peers> is a hash of the queues and tasks that the process serves. <load> is "idle" if the process
is running no task. Otherwise <load> counts tasks that the process has just finished. The process
may always claim that many new tasks, even if its peers are idle.

  ZSET idle:<peers>              process -> when it stops counting as idle
  ZSET process-marker:<process>  the process blocks on this key, so adding a member wakes it

An idle process is added to idle:<peers> when its claim finds nothing. While there are idle peers, a
claim takes only its share of the ready tasks, and wakes peers for the rest.

The ZSET may list processes that have died. If a woken peer does not claim in time, the next claim
that leaves tasks wakes up to WAKES_MAX peers at once. So a task does not wait for one dead peer
after another.

All commands use pcall. Sharing tasks is only an optimization, so a full Redis or a corrupt key must
not fail the claim.
]]
--- @import now from lib/clock

local function wake_process(process)
  local KEPT_MS = 30000
  local key = KEYS[1] .. 'process-marker:' .. process
  redis.pcall('ZADD', key, '0', '1')
  redis.pcall('PEXPIRE', key, KEPT_MS)
end

-- Returns `peers`, for sharing tasks with the other worker processes that serve the same queues
-- and tasks. Returns nil if the claiming process has not opted in to sharing; see this file's
-- header.
local function find_peers(claimant, served)
  local start = string.find(served, ' =', 1, true)
  if not start then return nil end
  local hash, load = string.match(served, '^ =(%x+),(%w+) $', start)
  if not hash then return nil end
  return {
    key = KEYS[1] .. 'idle:' .. hash,
    process = string.match(claimant, '^[^:]+'),
    is_idle = load == 'idle',
    least = load == 'idle' and 1 or tonumber(load),
  }
end

local function forget_until(peers, time_ms)
  return redis.pcall('ZREMRANGEBYSCORE', peers.key, '-inf', string.format('%d', time_ms))
end

-- Returns how many other worker processes with the same queues and tasks are idle.
local function count_idle(peers)
  local count = tonumber(redis.pcall('ZCOUNT', peers.key, string.format('(%d', now), '+inf')) or 0
  if count == 0 then return 0 end
  local is_listed = (tonumber(redis.pcall('ZSCORE', peers.key, peers.process)) or 0) > now
  return count - (is_listed and 1 or 0)
end

-- Returns how many of the `ready` tasks the claiming process may take, if it shares them equally
-- with `idle_count` idle processes. Rounds up if the claiming process is idle too, and down if it
-- is busy. Never returns less than `peers.least`.
local function share_of(peers, ready, idle_count)
  local round = peers.is_idle and math.ceil or math.floor
  return math.max(peers.least, round(ready / (idle_count + 1)))
end

-- Wakes `amount` idle worker processes, or more if some have stopped responding, but at most
-- WAKES_MAX. Returns the time by which they should have claimed tasks.
local function wake_peers(peers, amount)
  local HEAD_START_MS = 250
  local WAKES_MAX = 32 -- A low cap is enough, because each woken process wakes further processes.
  local ends = now + HEAD_START_MS
  redis.pcall('ZREM', peers.key, peers.process)
  if forget_until(peers, now) ~= 0 then
    -- An idle process has failed to claim in time, so it may have died, perhaps along with
    -- others. To avoid trying dead processes one by one, wake WAKES_MAX processes at once and
    -- unregister the rest. An unregistered process that is alive registers again with its next
    -- claim.
    redis.pcall('ZREMRANGEBYRANK', peers.key, 0, -WAKES_MAX - 1)
    amount = WAKES_MAX
  end
  for _, peer in ipairs(redis.pcall('ZRANGE', peers.key, 0, math.min(amount, WAKES_MAX) - 1)) do
    redis.pcall('ZADD', peers.key, 'LT', string.format('%d', ends), peer)
    wake_process(peer)
  end
  return ends
end

-- Registers the calling process as idle if it runs nothing and has claimed nothing. Otherwise
-- unregisters it.
local function note_claim(peers, has_tasks)
  -- How long a process stays registered as idle. A live process renews this with its next claim,
  -- which comes within 24 seconds.
  local LISTED_MS = 30000
  if has_tasks or not peers.is_idle then return redis.pcall('ZREM', peers.key, peers.process) end
  local added = redis.pcall('ZADD', peers.key, string.format('%d', now + LISTED_MS), peers.process)
  -- Remove expired entries, so that stopped processes do not pile up.
  if added == 1 then forget_until(peers, now - LISTED_MS) end
  redis.pcall('PEXPIRE', peers.key, LISTED_MS)
end

return {
  wake_process = wake_process,
  find_peers = find_peers,
  count_idle = count_idle,
  share_of = share_of,
  wake_peers = wake_peers,
  note_claim = note_claim,
}
