--[[
bus/find_question_cycle: records a listener's wait for an answer, and looks for a deadlock.

A listener that has asked a question keeps its resources while it waits, such as one unit of its
`concurrency` limit. Listeners deadlock if each answer needs a resource that another waiting
listener holds. The classes named below are in coordq/work/tasks/calls/question_cycle.py.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  since_ms  when the wait began. Pass 0 in the first call, and afterwards the `since_ms` that
                   the first call returned.
ARGV[2...] held    one JSON object for each resource that the listener holds, with the fields of
                   QuestionWait and HeldResource

Returns  {since_ms, {agent, ...}}. The list names the agents in the deadlock, starting and ending
         with the caller, and is empty if there is no deadlock. On a deadlock, the script removes
         the caller's wait, so that only one of the questions fails.

ZSET bus:question-waits:<resource> scores each `held` object by the time at which the wait was last
confirmed. A waiting listener confirms its wait by calling this script at least every second.

The search only considers waits that are older than the caller's, and were confirmed since the
caller began waiting. A wait that has ended, or whose process was killed, therefore needs no
removal. At most 200 waits are read.
]]
--- @guard use_reserve_if_asked from lib/reserve
--- @import now, now_text from lib/clock

local KEPT_MS = 10000
local reads_left = 200
local prefix = KEYS[1] .. 'bus:question-waits:'
for at = ARG_INDEX.held, #ARGV do
  local key = prefix .. cjson.decode(ARGV[at]).name
  redis.call('ZADD', key, now_text, ARGV[at])
  local old = redis.call('ZCOUNT', key, '-inf', string.format('%.0f', now - KEPT_MS))
  if old > 0 then redis.call('ZREMRANGEBYRANK', key, 0, math.min(old, reads_left) - 1) end
  redis.call('PEXPIRE', key, KEPT_MS)
end
if ARG.since_ms == '0' then return { now_text, {} } end
local mine = cjson.decode(ARGV[ARG_INDEX.held])
local fresh_from =
  string.format('%.0f', math.max(tonumber(ARG.since_ms), now - TASKS.FRESH_WAIT_MS))
local waits = { mine }
local stuck = { [mine.id] = true }
local holders = {}

-- Decodes a wait, which describes a listener that holds a resource while it awaits an answer.
-- Raises an error if the JSON is malformed. Returns the wait only if:
-- - answering a question of this `kind` needs that resource, and
-- - the wait is not newer than the caller's own wait.
local function read_holder(text, kind)
  local wait = cjson.decode(text)
  -- The concatenation is a type check: it raises an error if a field is missing.
  assert(wait.limit > 0 and wait.run .. wait.agent .. wait.kind .. table.concat(wait.needs))
  for _, other in ipairs(wait.other_kinds) do
    if other == kind then return nil end
  end
  return wait.id <= mine.id and (wait.only_kind == '' or wait.only_kind == kind) and wait
end

-- Returns the waits of the listeners that hold a resource, and appends unseen waits to `waits`.
local function holders_of(name, kind)
  local holding = holders[name .. ' ' .. kind]
  if holding then return holding end
  holding = {}
  holders[name .. ' ' .. kind] = holding
  if reads_left == 0 then return holding end
  for _, text in
    ipairs(redis.call('ZRANGEBYSCORE', prefix .. name, fresh_from, '+inf', 'LIMIT', 0, reads_left))
  do
    reads_left = reads_left - 1
    local readable, wait = pcall(read_holder, text, kind)
    if readable and wait then
      holding[#holding + 1] = wait
      if not stuck[wait.id] then
        waits[#waits + 1] = wait
        stuck[wait.id] = true
      end
    end
  end
  return holding
end

-- Returns whether a resource is used up by listeners that may be deadlocked. `list` contains the
-- waits of the listeners that hold the resource.
local function is_exhausted(list)
  local runs = {}
  local amount = 0
  for _, wait in ipairs(list) do
    if stuck[wait.id] and not runs[wait.run] then
      runs[wait.run] = true
      amount = amount + 1
    end
    if amount >= wait.limit then return true end
  end
  return false
end

for _, wait in ipairs(waits) do -- holders_of appends to this list.
  for _, name in ipairs(wait.needs) do
    holders_of(name, wait.kind)
  end
end

-- The search first assumes that every wait is stuck. This function clears that assumption for each
-- wait whose resources are not used up by stuck listeners. Returns whether it cleared any wait,
-- since that may unblock further waits.
local function free_unblocked_waits()
  local changed = false
  for _, list in pairs(holders) do
    list.exhausted = nil
  end
  for at = #waits, 1, -1 do
    local wait = waits[at]
    local blocked = false
    for _, name in ipairs(wait.needs) do
      local list = holders_of(name, wait.kind)
      if list.exhausted == nil then list.exhausted = is_exhausted(list) end
      blocked = blocked or list.exhausted
    end
    if stuck[wait.id] and not blocked then
      stuck[wait.id] = false
      changed = true
    end
  end
  return changed
end

-- Removes the caller's wait, and returns the agents that form the cycle.
local function break_cycle(wait)
  local agents = {}
  while wait do
    table.insert(agents, 1, wait.agent)
    wait = wait.asker
  end
  for at = ARG_INDEX.held, #ARGV do
    redis.call('ZREM', prefix .. cjson.decode(ARGV[at]).name, ARGV[at])
  end
  redis.pcall('HINCRBY', KEYS[1] .. 'counters', 'deadlock questions', 1)
  return agents
end

-- Finds the shortest cycle of waits that includes the caller, removes the caller's wait, and
-- returns the cycle's agents. Returns {} if the caller is blocked by a cycle without being part of
-- it.
local function find_cycle()
  local reached = { mine }
  for _, wait in ipairs(reached) do -- Breadth-first search: the loop appends to this list.
    if wait ~= mine and wait.id == mine.id then return break_cycle(wait) end
    for _, name in ipairs(wait.needs) do
      local list = holders_of(name, wait.kind)
      for _, holder in ipairs(list.exhausted and list or {}) do
        if stuck[holder.id] then
          reached[#reached + 1] = holder
          holder.asker = wait
        end
      end
      list.exhausted = false -- Keep the search from visiting these holders again.
    end
  end
  return {}
end

repeat
  local changed = free_unblocked_waits()
  if not stuck[mine.id] then return { ARG.since_ms, {} } end
until not changed
return { ARG.since_ms, find_cycle() }
