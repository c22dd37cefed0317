--[[
durability/prepare_wait: prepares a Redis WAIT, and returns the replicas that it must wait for.

With durability turned on, clients run this script after a call, and then WAIT until the call's data
has been replicated.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  offset    "" the first time. To keep waiting for the same call, pass the returned `offset`.

Returns  {required, offset, replication_id, has_written}
         required        the addresses of the replicas that must confirm the data
         offset          the replication offset that the replicas must reach
         replication_id  the primary's replication ID
         has_written     1 normally, or 0 if the caller may not write, which makes WAIT useless
         Returns "off" instead if durability is turned off, or "unsupported" if the server does not
         provide INFO replication.

WAIT only waits until its connection's last write is replicated. A call may have written nothing,
because it only read, or was a retry whose work was already done. So this script always writes, and
the following WAIT then covers all the data that the call saw.

All replicas that keep up must confirm. A majority would not do: in a planned failover, the replicas
that are not promoted keep confirming the old primary's writes. A replica that drops out may have
just been promoted, so it is required for another GRACE_MS. By then the others follow the new
primary. Replicas are tracked by address, so that one that joins meanwhile cannot take its place.

Fields of HASH meta:
  durability       replicas | off. If Redis has lost it, this script stores it again
  replication_id   the ID of the server to which the fields below refer
  required         "<address>@<time>" for each replica that must confirm, separated by spaces. The
                   time in ms says since when the replica is missing, and is 0 if it keeps up
  stalled_at       when a replica was last missing; see tasks/reclaim_expired
  sampled_at       when the fields below were stored, which happens once a second
  sampled_offset   the primary's offset at sampled_at
  expected_offset  the previous sampled_offset; a replica that has reached it keeps up
  departures       how often a replica had disconnected up to sampled_at
]]
--- @include lib/clock
--- @include durability/lib/replicas
local GRACE_MS = 5000
local SAMPLE_MS = 1000
local UNWATCHED_MS = 3000
local META_KEY = KEYS[1] .. 'meta'

local stored = redis.call(
  'HMGET',
  META_KEY,
  'durability',
  'replication_id',
  'required',
  'sampled_at',
  'expected_offset'
)
local setting = stored[1]
if setting == 'off' then return 'off' end
local info = replication_info()
if not info then return 'unsupported' end
if info_value(info, 'role:') ~= 'master' then
  return redis.error_reply('READONLY this server is a replica now.')
end
local replication_id = info_value(info, 'master_replid:')
local current_offset = info_value(info, 'master_repl_offset:')
local is_same_server = stored[2] == replication_id

-- Parses a number that this script stored about the replicas. Returns 0 if the primary has changed
-- since then, because the number describes the old primary's replicas.
local function own_number(text)
  return is_same_server and tonumber(text) or 0
end

local since_sample_ms = math.abs(now - own_number(stored[4])) -- the clock may have been set back
local keeping_up = replicas_at(info, own_number(stored[5]))
local required = {}
local required_entries = {}
local changes = {}

local function change(field, value)
  changes[#changes + 1] = field
  changes[#changes + 1] = value
end

local function add_required(address, missing_since)
  required[#required + 1] = address
  required_entries[#required] = string.format('%s@%.0f', address, missing_since)
end

-- Returns how often replicas have disconnected. Each connection begins with a sync, so this is the
-- number of syncs minus the replicas that are still connected.
local function count_departures()
  local stats = redis.call('INFO', 'stats')
  local full = tonumber(info_value(stats, 'sync_full:')) or 0
  local partial = tonumber(info_value(stats, 'sync_partial_ok:')) or 0
  return full + partial - tonumber(info_value(info, 'connected_slaves:'))
end

local function take_sample()
  local last = redis.call('HMGET', META_KEY, 'sampled_offset', 'departures')
  local departures = count_departures()
  -- Check for departures only after a time without calls. If every departure caused a pause, a
  -- replica whose full sync keeps failing would stop all work.
  if since_sample_ms >= UNWATCHED_MS and departures > own_number(last[2]) then
    -- A replica disconnected while this script was not being called, and may have been promoted to
    -- primary. Its address is not known, so no call is confirmed for GRACE_MS.
    add_required('unknown', now)
  end
  change('durability', 'replicas')
  change('replication_id', replication_id)
  change('sampled_at', now)
  change('sampled_offset', current_offset)
  change('expected_offset', own_number(last[1]))
  change('departures', departures)
end

-- Requires the replicas that keep up now. Also requires those in `stored_entries`, which were
-- required before, unless they have been missing for too long.
local function require_known_replicas(stored_entries)
  local unmatched = {}
  for _, address in ipairs(keeping_up) do
    add_required(address, 0)
    unmatched[address] = (unmatched[address] or 0) + 1
  end
  for address, missing_since in string.gmatch(stored_entries, '(%S*)@(%d+)') do
    if (unmatched[address] or 0) > 0 then
      unmatched[address] = unmatched[address] - 1
    elseif missing_since == '0' then
      add_required(address, now)
    elseif math.abs(now - tonumber(missing_since)) < GRACE_MS then
      add_required(address, tonumber(missing_since))
    end
  end
end

require_known_replicas(is_same_server and stored[3] or '')
if since_sample_ms >= SAMPLE_MS then take_sample() end
if #keeping_up < math.max(#required, 1) then change('stalled_at', now) end
change('required', table.concat(required_entries, ' '))

-- At maxmemory, Redis allows a script's writes only if the first needs no memory, like PERSIST.
local has_written = pcall(redis.call, 'PERSIST', META_KEY)
if has_written then redis.call('HSET', META_KEY, unpack(changes)) end

local offset = ARG.offset ~= '' and ARG.offset or current_offset
return { required, offset, replication_id, has_written and 1 or 0 }
