--[[
breakers/record_calls: reports calls to a circuit breaker, and asks whether another is allowed.
Call it only on shard 0.

A half-open breaker allows a few trial calls, to test whether the service has recovered. Each trial
call gets a token, which the caller passes back together with the call's outcome.

KEYS[1]  root      prefix of every key of shard 0

ARGV[1]  subject   the breaker's name
ARGV[2]  nonce     unique for each report, and reused when the report is retried
ARGV[3]  calls     how many calls have ended since the last report
ARGV[4]  failures  how many of them failed
ARGV[5]  refused   how many calls the breaker rejected
ARGV[6]  token     the token of a finished trial call, or "" for none
ARGV[7]  outcome   the trial call's outcome: good, bad, or none if it should not count
ARGV[8]  ask       1 to ask permission for a call now, or 0 to only report
ARGV[9]  trial_ms  how long a trial call may take before another one may be made

Returns  {state, forced, wait_ms, allowed, token}
         state     "closed", "open" or "half-open"
         forced    "open" or "closed" if an operator has forced that state, otherwise ""
         wait_ms   how long the caller should wait before asking again
         allowed   1 if the breaker is closed or a trial call was granted, otherwise 0
         token     the token of the granted trial call, or "" if none was granted
]]
--- @import now from lib/clock
--- @import load_breaker from breakers/lib/breaker

local ASK_AGAIN_MS = 1000
local subject = ARG.subject
local nonce = ARG.nonce
local token = ARG.token
local outcome = ARG.outcome
local breaker = load_breaker(subject)
local calls = tonumber(ARG.calls)
local failures = tonumber(ARG.failures)

local function open_if_failing()
  if breaker.forced or breaker.state ~= 'closed' or failures == 0 then return end
  local window_calls, window_failures = breaker.window_totals()
  if window_calls < breaker.min_calls then return end
  local threshold = math.max(breaker.min_failures, breaker.failure_rate * window_calls)
  if window_failures > 0 and window_failures >= threshold then
    local counts = string.format('%d of %d calls failed', window_failures, window_calls)
    breaker.change_state('open', string.format('%s in %g s', counts, breaker.window_ms / 1000))
  end
end

local function end_trial()
  local was_running = breaker[BREAKER_FIELD.TRIAL .. token]
  redis.call('HDEL', breaker.key, BREAKER_FIELD.TRIAL .. token)
  breaker[BREAKER_FIELD.TRIAL .. token] = nil
  if not was_running or breaker.state ~= 'half-open' or breaker.forced then return end
  if outcome == 'bad' then
    breaker.change_state('open', 'a trial call failed')
  elseif outcome == 'good' then
    local good = redis.call('HINCRBY', breaker.key, 'good', 1)
    breaker.good = good
    if good >= breaker.probes then
      breaker.change_state('closed', good .. ' trial calls succeeded')
    end
  end
end

local function count_outcomes()
  if calls > 0 then
    breaker.add_calls(calls, failures)
    redis.call('HINCRBY', breaker.key, 'calls', calls)
    if failures > 0 then redis.call('HINCRBY', breaker.key, 'failures', failures) end
  end
  if ARG.refused ~= '0' then redis.call('HINCRBY', breaker.key, 'refused', ARG.refused) end
  if token ~= '' then end_trial() end
  open_if_failing()
end

-- Grants the caller a trial call, or returns false if enough trials are running or have succeeded.
-- The trial is stored under the caller's nonce, so a retried request gets the same trial.
local function begin_trial()
  local field = BREAKER_FIELD.TRIAL .. nonce
  if breaker[field] then return true end
  local begun = breaker.count_probes() + (tonumber(breaker.good) or 0)
  if begun >= breaker.probes then return false end
  breaker[field] = string.format('%.0f', now + tonumber(ARG.trial_ms))
  breaker.set_fields(field, breaker[field])
  return true
end

-- Decides whether the caller may make a call now. Returns the reply's wait_ms, allowed and token.
local function decide()
  local ALLOWED = 1
  local REFUSED = 0
  local wait_ms = breaker.wait_ms()
  if (breaker.forced or breaker.state) == 'closed' then return wait_ms, ALLOWED, '' end
  if breaker.forced or ARG.ask ~= '1' or wait_ms > 0 then return wait_ms, REFUSED, '' end
  if breaker.state == 'open' then breaker.change_state('half-open', 'trial calls allowed') end
  if begin_trial() then return 0, ALLOWED, nonce end
  return math.min(ASK_AGAIN_MS, breaker.recovery_ms), REFUSED, ''
end

local nonce_key = KEYS[1] .. 'event-nonce:breaker:' .. subject .. ':' .. nonce
local is_first_call = redis.call('SET', nonce_key, '1', 'NX', 'PX', REPEAT.WINDOW_MS)
if is_first_call then count_outcomes() end
local wait_ms, allowed, new_token = decide()
if breaker.known or calls > 0 or ARG.refused ~= '0' then breaker.touch() end
return { breaker.state, breaker.forced or '', wait_ms, allowed, new_token }
