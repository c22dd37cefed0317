--[[
breakers/record_calls: counts outcomes of calls to a subject, and says whether the next may be made; shard 0 only.

KEYS[1]  root      prefix of every key of shard 0

ARGV[1]  subject   what is called
ARGV[2]  nonce     new for every call of this script, the same when it is repeated after a lost reply
ARGV[3]  calls     how many calls have ended since the last report
ARGV[4]  failures  how many of them failed
ARGV[5]  refused   how many were not made, because it was open
ARGV[6]  token     of a trial call that has ended; "" for none
ARGV[7]  outcome   of that call: good, bad, or "none" if it says nothing about the subject
ARGV[8]  ask       1 when the caller wants to make a call now
ARGV[9]  trial_ms  how long a trial call may take before another one may be made

Returns  {state, forced, wait_ms, allowed, token, thresholds}
         state     closed, open or half-open; forced: open, closed or ""
         wait_ms   how long until it is worth asking again; 0 for now
         allowed   1 the call may be made, or nobody asked and it is closed; else 0
         token     if this is a trial call, to be sent with its outcome; else ""
         thresholds see breakers/lib/breaker
]]
--- @include breakers/lib/breaker
local REMEMBERED_MS, ASK_AGAIN_MS = 60000, 1000
local subject, nonce, token, outcome = ARG.subject, ARG.nonce, ARG.token, ARG.outcome
local breaker = load_breaker(subject)
local calls, failures = tonumber(ARG.calls), tonumber(ARG.failures)

local function judge()
  if breaker.forced or breaker.state ~= 'closed' or failures == 0 then return end
  local sums = breaker.window_totals()
  if sums[1] < breaker.least then return end
  if sums[2] >= breaker.need_failures and sums[2] >= breaker.share * sums[1] and sums[2] > 0 then
    breaker.change_state(
      'open',
      string.format('%d of %d calls failed in %g s', sums[2], sums[1], breaker.window_ms / 1000)
    )
  end
end

local function end_try()
  local was = breaker['@' .. token]
  redis.call('HDEL', breaker.key(), '@' .. token)
  breaker['@' .. token] = nil
  if not was or breaker.state ~= 'half-open' or breaker.forced then return end
  if outcome == 'bad' then
    breaker.change_state('open', 'a trial call failed')
  elseif outcome == 'good' then
    local good = redis.call('HINCRBY', breaker.key(), 'good', 1)
    breaker.good = good
    if good >= breaker.probes then
      breaker.change_state('closed', good .. ' trial calls succeeded')
    end
  end
end

if
  redis.call(
    'SET',
    KEYS[1] .. 'event-nonce:breaker:' .. subject .. ':' .. nonce,
    '1',
    'NX',
    'PX',
    REMEMBERED_MS
  )
then
  if calls > 0 then
    breaker.add_calls(calls, failures)
    redis.call('HINCRBY', breaker.key(), 'calls', calls)
    if failures > 0 then redis.call('HINCRBY', breaker.key(), 'failures', failures) end
  end
  if ARG.refused ~= '0' then redis.call('HINCRBY', breaker.key(), 'refused', ARG.refused) end
  if token ~= '' then end_try() end
  judge()
end

local allowed, mine, wait = 0, '', breaker.wait_ms()
if breaker.forced then
  allowed = breaker.forced == 'closed' and 1 or 0
elseif breaker.state == 'closed' then
  allowed = 1
elseif ARG.ask == '1' then
  if breaker.state == 'open' and wait == 0 then
    breaker.change_state('half-open', 'trial calls allowed')
  end
  if breaker.state == 'half-open' then
    if
      not breaker['@' .. nonce]
      and breaker.count_probes() + (tonumber(breaker.good or '') or 0) < breaker.probes
    then
      breaker['@' .. nonce] = string.format('%.0f', now + tonumber(ARG.trial_ms))
      breaker.set_fields('@' .. nonce, breaker['@' .. nonce])
    end
    if breaker['@' .. nonce] then
      allowed, mine = 1, nonce
    else
      wait = math.min(ASK_AGAIN_MS, breaker.recovery_ms)
    end
  end
end
if breaker.known or calls > 0 or ARG.refused ~= '0' then breaker.touch() end
return { breaker.state, breaker.forced or '', wait, allowed, mine, breaker.set or THRESHOLDS }
