--[[
supervisor/lib/leader: registers supervisors, and records which of them is the leader.

All of this module's keys are on shard 0.

STRING leader is "<name> <epoch> <since_ms> <settings>". It expires with the leader's lease.

Two keys outlast the lease. STRING last-leader names the winner of the last election, followed by
the word "resigned" if that supervisor has stepped down. STRING leader-seen is the time at which a
leader last took or renewed its lease.
]]
--- @import now from lib/clock
--- @import add_leader_event from lib/leader_event

local FORGOTTEN_MS = 3600000
local KEPT_LEASES = 4

local function get_leader()
  local text = redis.call('GET', KEYS[1] .. 'leader')
  if not text then return nil end
  local name, epoch, since, settings = string.match(text, '^([^ ]+) (%d+) (%d+) (.*)$')
  if not name then return nil end
  return { name = name, epoch = epoch, since = since, settings = settings }
end

-- Registers a running supervisor, and removes supervisors that have been silent for an hour.
local function list_supervisor(name, lease_ms, info)
  redis.call('ZADD', KEYS[1] .. 'supervisors', now, name)
  redis.call('ZREMRANGEBYSCORE', KEYS[1] .. 'supervisors', '-inf', now - FORGOTTEN_MS)
  redis.call('SET', KEYS[1] .. 'supervisor:' .. name, info, 'PX', KEPT_LEASES * lease_ms)
end

local function describe_predecessor(name)
  local last = redis.call('GET', KEYS[1] .. 'last-leader')
  if not last then return '' end
  local predecessor, resigned = string.match(last, '^([^ ]+)(.*)$')
  if predecessor == name then return ' after a pause' end
  return ' after ' .. predecessor .. (resigned ~= '' and ' resigned' or ' went silent')
end

-- Records that the fleet has a leader at this moment.
local function note_leading()
  redis.call('SET', KEYS[1] .. 'leader-seen', string.format('%.0f', now))
end

-- Emits the event leader-elected, and records how long the fleet had no leader. That time is
-- measured from the key leader-seen, so call this function before note_leading overwrites the key.
local function announce_leader(name, epoch)
  -- Unlike GET, MGET treats a key of the wrong type as missing instead of failing.
  local seen = tonumber(redis.call('MGET', KEYS[1] .. 'leader-seen')[1] or now) or now
  local leaderless_ms = string.format('%.0f', math.max(0, now - seen))
  redis.pcall('HINCRBY', KEYS[1] .. 'counters', 'election-ms', leaderless_ms)
  add_leader_event(epoch, 'leader-elected', name, 'leads' .. describe_predecessor(name))
  redis.call('SET', KEYS[1] .. 'last-leader', name)
end

return {
  FORGOTTEN_MS = FORGOTTEN_MS,
  get_leader = get_leader,
  list_supervisor = list_supervisor,
  note_leading = note_leading,
  announce_leader = announce_leader,
}
