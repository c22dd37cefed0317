--[[
breakers/lib/breaker: reads and changes a circuit breaker, HASH breaker:<subject> on shard 0.

A closed breaker opens when too many calls in its sliding window fail. After recovery_ms, the next
call makes it half-open, which allows a few trial calls (probes). The breaker closes if they all
succeed, and opens again if any fails. breakers/record_calls makes these transitions.

  state     closed (also when missing), open or half-open
  forced    open or closed: set by an operator, and overrides automatic transitions
  since     when the breaker entered its state, ms
  until     when open: when the first trial call may be made, ms
  opened    how many times the breaker has opened
  good      when half-open: how many trial calls succeeded
  @<token>  when half-open: the deadline of a trial call in progress, ms
  b0 .. b9  the window's ten buckets, each "<bucket number> <calls> <failures>"
  calls, failures, refused   totals since the HASH was created
  set       custom thresholds, if any, in the form of THRESHOLDS below
  who, why  the operator who forced the state, and the reason for the last change

THRESHOLDS has six numbers. The first three are the failure count, the failure rate and the call
count that the window must reach for the breaker to open. Then come window_ms, recovery_ms and the
number of trial calls. `coordq/fleet/breakers/model.py` has the same defaults.

ZSET breakers scores each breaker's name (its subject) by the time of its last write. A breaker
expires a day after that write, unless it is forced or has custom thresholds.

coordq/fleet/breakers/model.py builds and parses the thresholds by position.
]]
--- @import now from lib/clock
--- @import add_leader_event from lib/leader_event

local THRESHOLDS = '5 0.5 5 60000 30000 3'
local TENTHS = 10
local KEPT_MS = 86400000

-- Loads the circuit breaker named `subject`. Set `read_only` if the caller will not change it.
local function load_breaker(subject, read_only)
  local key = KEYS[1] .. 'breaker:' .. subject
  -- This script must work at maxmemory. Redis checks its memory limit only on a script's first
  -- write, so begin with a write that needs no memory.
  if not read_only then redis.call('PERSIST', key) end
  local breaker = {}
  local flat = redis.call('HGETALL', key)
  for i = 1, #flat, 2 do
    breaker[flat[i]] = flat[i + 1]
  end
  breaker.key = key
  breaker.known = #flat > 0
  if breaker.state ~= 'open' and breaker.state ~= 'half-open' then breaker.state = 'closed' end
  if breaker.set and not string.find(breaker.set .. ' ', '^' .. string.rep('%d[%d.e-]* ', 6)) then
    breaker.set = nil
  end
  local thresholds = {}
  for word in string.gmatch(breaker.set or THRESHOLDS, '%S+') do
    thresholds[#thresholds + 1] = tonumber(word) or 0
  end
  breaker.min_failures, breaker.failure_rate, breaker.min_calls = unpack(thresholds, 1, 3)
  breaker.window_ms, breaker.recovery_ms, breaker.probes = unpack(thresholds, 4, 6)
  local tenth = math.floor(now / (math.max(1, breaker.window_ms) / TENTHS))

  function breaker.set_fields(...)
    redis.call('HSET', key, ...)
  end

  -- Returns the numbers of calls and failures in the sliding window.
  function breaker.window_totals()
    local all_calls, all_failures = 0, 0
    for i = 0, TENTHS - 1 do
      local number, calls, failures =
        string.match(breaker[BREAKER_FIELD.BUCKET .. i] or '', '^(%d+) (%d+) (%d+)$')
      if number and tonumber(number) > tenth - TENTHS and tonumber(number) <= tenth then
        all_calls = all_calls + calls
        all_failures = all_failures + failures
      end
    end
    return all_calls, all_failures
  end

  function breaker.add_calls(calls, failures)
    local field = BREAKER_FIELD.BUCKET .. tenth % TENTHS
    local number, old_calls, old_failures =
      string.match(breaker[field] or '', '^(%d+) (%d+) (%d+)$')
    if tonumber(number or -1) ~= tenth then
      old_calls = 0
      old_failures = 0
    end
    breaker[field] = string.format('%d %d %d', tenth, old_calls + calls, old_failures + failures)
    breaker.set_fields(field, breaker[field])
  end

  -- Returns the number of trial calls in progress, and forgets those that have timed out.
  function breaker.count_probes()
    local live = 0
    for field, till in pairs(breaker) do
      if string.sub(field, 1, 1) == BREAKER_FIELD.TRIAL then
        if (tonumber(till) or 0) > now then
          live = live + 1
        else
          redis.call('HDEL', key, field)
        end
      end
    end
    return live
  end

  -- Changes the breaker's state, and resets its sliding window and its trial calls.
  function breaker.change_state(state, why)
    local obsolete = { 'good', 'until' }
    for field in pairs(breaker) do
      local is_bucket = string.match(field, '^' .. BREAKER_FIELD.BUCKET .. '%d$')
      local is_probe = string.sub(field, 1, 1) == BREAKER_FIELD.TRIAL
      if is_bucket or is_probe then obsolete[#obsolete + 1] = field end
    end
    redis.call('HDEL', key, unpack(obsolete))
    for _, field in ipairs(obsolete) do
      breaker[field] = nil
    end
    breaker.state = state
    breaker.why = why
    breaker.set_fields('state', state, 'since', string.format('%.0f', now), 'why', why)
    if state == 'open' then
      breaker['until'] = string.format('%.0f', now + breaker.recovery_ms)
      breaker.set_fields('until', breaker['until'])
      redis.pcall('HINCRBY', key, 'opened', 1)
    end
    local kinds = { open = 'breaker-opened', closed = 'breaker-closed' }
    add_leader_event('0', kinds[state] or 'breaker-half-open', subject, why)
  end

  -- Returns the milliseconds until a call is allowed, or 0 if no wait is needed.
  function breaker.wait_ms()
    if breaker.forced == 'open' then return breaker.recovery_ms end
    if breaker.state ~= 'open' then return 0 end
    return math.max(0, math.ceil((tonumber(breaker['until'] or '') or 0) - now))
  end

  function breaker.touch()
    redis.call('ZADD', KEYS[1] .. 'breakers', string.format('%.0f', now), subject)
    if not breaker.forced and not breaker.set then redis.call('PEXPIRE', key, KEPT_MS) end
  end

  return breaker
end

return { THRESHOLDS = THRESHOLDS, TENTHS = TENTHS, load_breaker = load_breaker }
