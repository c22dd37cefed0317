--[[
lib/epoch: rejects writes from a leader that has been replaced.

STRING epoch on each shard holds the lowest epoch that may write there; it only grows. A new leader
publishes its epoch to every shard before it acts, so later writes of a predecessor that was paused
have no effect.

STRING epoch-server identifies the Redis server process that stored the epoch. After a failover or
restart, Redis may have lost the latest elections. The stored epoch is then raised to the current
time. Epochs are based on the clock, so this rejects all earlier leaders until a new one is elected.

If leaders are elected through an external consensus store, only the exact epoch that
supervisor/confirm_leader has stored may write.
]]
--- @import now_us from lib/clock
--- @import read_info from lib/server_info

-- The HASH that supervisor/lib/election_mode describes.
local BINDING_KEY = KEYS[1] .. 'store-binding'

-- The largest valid epoch: 100 years from now, in microseconds. A cap is needed because Lua numbers
-- are exact only up to 2^53. The cap advances with the clock, so the next leader can always get a
-- higher epoch.
local EPOCH_MAX = now_us + 100 * 365 * 86400 * 1000000

local function is_epoch(number)
  return number ~= nil and number >= 0 and number <= EPOCH_MAX and number % 1 == 0
end

-- Returns an error reply if the string is not a valid epoch, or nil.
local function invalid_epoch_error(epoch)
  if is_epoch(tonumber(epoch)) then return nil end
  return redis.error_reply('BADEPOCH ' .. epoch)
end

-- Returns a string that changes whenever the server restarts (run_id) or is promoted (replid2).
local function server_identity()
  local info = read_info('server', 'replication')
  local run = string.match(info, 'run_id:(%x+)') or ''
  return run .. (string.match(info, 'master_replid2:(%x+)') or '')
end

-- Returns the lowest epoch that may write to this shard; 0 if it knows of no leader.
local function current_epoch()
  local server = server_identity()
  local epoch = tonumber(redis.call('GET', KEYS[1] .. 'epoch') or '0')
  local stored_by = redis.call('GET', KEYS[1] .. 'epoch-server')
  if is_epoch(epoch) and stored_by == server then return epoch end
  if not is_epoch(epoch) then
    epoch = now_us
  elseif stored_by then
    epoch = math.max(epoch + 1, now_us)
  end
  -- At maxmemory, Redis allows a script's writes only if the first needs no memory, like PERSIST.
  redis.call('PERSIST', KEYS[1] .. 'epoch')
  redis.call('SET', KEYS[1] .. 'epoch', string.format('%.0f', epoch))
  redis.call('SET', KEYS[1] .. 'epoch-server', server)
  return epoch
end

-- Returns an error reply if the caller's epoch is stale, or nil. Non-leaders pass "" to skip this.
local function stale_epoch_error(epoch)
  if epoch == '' then return nil end
  local invalid = invalid_epoch_error(epoch)
  if invalid then return invalid end
  local current = current_epoch()
  local elected = redis.call('HGET', BINDING_KEY, 'epoch')
  if tonumber(epoch) < current or (elected and tonumber(elected) ~= tonumber(epoch)) then
    return redis.error_reply(string.format('DEPOSED %.0f', current))
  end
  if tonumber(epoch) > current then redis.call('SET', KEYS[1] .. 'epoch', epoch) end
  return nil
end

return {
  BINDING_KEY = BINDING_KEY,
  invalid_epoch_error = invalid_epoch_error,
  current_epoch = current_epoch,
  stale_epoch_error = stale_epoch_error,
}
