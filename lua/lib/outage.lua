--[[
lib/outage: gives the holders of claims and messages time to come back after an outage of Redis.

Redis cannot notice that it was paused, replaced or unreachable. But workers, the leader and idle
outside agents call it regularly, so a long silence of all of them is taken for an outage. The first
script that might take something over after such a silence begins a grace period instead.

  STRING reclaim-grace  exists during the grace period, which lasts one lease
  HASH outage           `since` and `until` bound the last silence. `watched` is the time of the
                        last regular call that was no heartbeat
]]
--- @import now, now_text from lib/clock

-- Returns how long the lease of a worker lasts, given the time of its last heartbeat.
local function lease_length_ms(worker, heartbeat_ms)
  local ends_ms = worker and redis.call('ZSCORE', KEYS[1] .. 'worker-leases', worker)
  return ends_ms and math.max(1, tonumber(ends_ms) - heartbeat_ms) or LEASE.DEFAULT_MS
end

-- Begins the grace period if nobody was heard for half a lease, once for each such silence. Returns
-- the start and the end of the last silence, and the time of any worker's last heartbeat.
local function detect_outage()
  local key = KEYS[1] .. 'outage'
  -- A time lies in the future if the clock has jumped back since.
  local function past_ms(text)
    local at_ms = tonumber(text) or 0
    return at_ms <= now and at_ms or 0
  end
  local stored = redis.call('HMGET', key, 'since', 'until', 'watched')
  local last_worker = redis.call('ZRANGE', KEYS[1] .. 'workers', '-1', '-1', 'WITHSCORES')
  local heartbeat_ms = past_ms(last_worker[2])
  local heard_ms = math.max(heartbeat_ms, past_ms(stored[3]))
  local until_ms = past_ms(stored[2])
  local lease_ms = lease_length_ms(heartbeat_ms > 0 and last_worker[1], heartbeat_ms)
  local is_new_silence = heard_ms > 0 and heard_ms >= until_ms and now - heard_ms > lease_ms / 2
  if not is_new_silence then return past_ms(stored[1]), until_ms, heartbeat_ms end
  -- At maxmemory, Redis allows a script's writes only if the first needs no memory, like PERSIST.
  redis.call('PERSIST', key)
  redis.call('HSET', key, 'since', string.format('%d', heard_ms), 'until', now_text)
  redis.call('SET', KEYS[1] .. 'reclaim-grace', '1', 'PX', string.format('%d', lease_ms))
  return heard_ms, now, heartbeat_ms
end

-- Records that Redis is up, for a caller that will call again within a second or two.
local function watch_for_outage()
  local key = KEYS[1] .. 'outage'
  redis.call('PERSIST', key) -- See above.
  detect_outage()
  redis.call('HSET', key, 'watched', now_text)
end

return { detect_outage = detect_outage, watch_for_outage = watch_for_outage }
