--[[
durability/prepare_wait: prepares a Redis WAIT, and returns the replicas that it must wait for.

Clients run this script after a call, and then WAIT until the call's data has been replicated. While
there is nothing to wait for, they run it only every two seconds, and it writes nothing.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  strict    1 to assume the mode "replicas" if Redis has lost the setting, else 0
ARGV[2]  is_repeat  1 if the caller has run this script for the same call before, else 0
ARGV[3]  can_wait  0 if the server has rejected the caller's WAIT, else 1
ARGV[4]  near      the replicas that the caller has found to be near, separated by spaces
ARGV[5]  far       the replicas that it has found to be far away

Returns  {mode, status, replication_id, required, offset, unrated, now_us}, which may end early
         mode            "auto", "replicas" or "off"; see durability/set
         status          "wait"       wait for the replicas in `required`
                         "cut-off"    the same, but several replicas have vanished together
                         "read-only"  this script could not write, which makes WAIT useless
                         "alone"      do not wait
                         "lost"       the shard has had replicas, but none is left to wait for
                         "replica"    this server is a replica, so the call has only read
                         "no-info"    the mode is "replicas", but the server hides INFO replication
         replication_id  the primary's replication ID
         required        the addresses of the replicas that must confirm the data
         offset          the primary's replication offset before this script's write
         unrated         the required replicas whose distance the caller should measure

WAIT only waits until its connection's last write is replicated. A call may have written nothing,
because it only read, or was a retry whose work was already done. So this script writes, and the
following WAIT then covers all the data that the call saw.

All replicas that keep up must confirm. A majority would not do: in a planned failover, the replicas
that are not promoted keep confirming the old primary's writes. A replica that drops out may have
just been promoted, so it is required for another GRACE_MS. By then the others follow the new
primary. Replicas are tracked by address, so that one that joins meanwhile cannot take its place.

Fields of HASH meta:
  durability       the mode. If Redis has lost the mode "replicas", this script stores it again
  replication_id   the ID of the server to which the fields below refer
  required         "<address>@<time>" for each replica that must confirm, separated by spaces. The
                   time in ms says since when the replica is missing, and is 0 if it keeps up
  ratings          see durability/lib/ratings
  all_near_until   when a failover, a disconnect or a lag last ended a time with only near replicas
  protected        1 while calls wait for all connected replicas; see engine/check_data_loss
  was_protected    the last value of `protected` that this server got from the previous primary
  stalled_at       when a missing replica last held up calls; see durability/lib/last_stall
  sampled_at       when the fields below were stored, which happens once a second
  sampled_offset   the primary's offset at sampled_at
  expected_offset  the previous sampled_offset; a replica that has reached it keeps up
  departures       how often a replica had disconnected up to sampled_at
]]
--- @import now, now_us from lib/clock
--- @import is_allowed, try from lib/optional_commands
--- @import add_ratings, encode_ratings, is_ignored, read_ratings from durability/lib/ratings
--- @import were_all_near_until_now, without_ignored from durability/lib/ratings
--- @import info_value, replicas_at, replication_info from durability/lib/replicas

local META_KEY = KEYS[1] .. 'meta'

local setting, stored_id, stored_required, protected =
  unpack(redis.call('HMGET', META_KEY, 'durability', 'replication_id', 'required', 'protected'))
if setting == 'off' then return { 'off', 'alone' } end
local is_strict = setting == 'replicas' or (not setting and ARG.strict == '1')
local mode = is_strict and 'replicas' or 'auto'
local info = replication_info()
local replication_id = info and info_value(info, 'master_replid:')

-- Returns the status if the mode "auto" need not or cannot wait, and otherwise nil.
local function find_reason_not_to_wait()
  local has_replicas = info and string.find(info, 'state=online', 1, true)
  local may_be_held = has_replicas or (stored_required or '') ~= '' or ARG.is_repeat == '1'
  if not (may_be_held or stored_id) or not is_allowed('PERSIST', META_KEY) then return 'alone' end
  if not (info and ARG.can_wait == '1' and is_allowed('WAIT', 0, 0)) then
    if protected then try('HDEL', META_KEY, 'protected') end
    return 'alone'
  end
  if not may_be_held then return 'lost' end
  return nil
end

local reason = not is_strict and find_reason_not_to_wait()
if reason then return { mode, reason, replication_id } end
if not info then return { mode, 'no-info' } end
if info_value(info, 'role:') ~= 'master' then
  if not is_strict and ARG.is_repeat == '0' then return { mode, 'replica' } end
  return redis.error_reply('READONLY this server is a replica now.')
end

local GRACE_MS = 5000
-- If several replicas vanish together, the primary is probably cut off and about to be replaced.
local CUT_OFF_GRACE_MS = 60000
local LAGGING_MS = 60000
local FAR_MS = 600000
local SAMPLE_MS = 1000
local UNWATCHED_MS = 3000

local current_offset = info_value(info, 'master_repl_offset:')
local is_same_server = stored_id == replication_id
local required = {}
local required_entries = {}
local changes = {}

-- Reads fields about the replicas. Returns none if they were stored on another primary.
local function read_own(...)
  if is_same_server then return unpack(redis.call('HMGET', META_KEY, ...)) end
end

local function change(field, value)
  changes[#changes + 1] = field
  changes[#changes + 1] = value
end

local sampled_at, expected_offset = read_own('sampled_at', 'expected_offset')
local stored_ratings, all_near_until =
  unpack(redis.call('HMGET', META_KEY, 'ratings', 'all_near_until'))

local function rate_replicas()
  local rated = read_ratings(is_same_server and stored_ratings, info)
  add_ratings(rated, ARG.near, 0)
  if were_all_near_until_now(stored_ratings, rated) then all_near_until = now end
  -- The load after a failover or a full sync can make a near replica seem far away. Ignoring it
  -- would let the next failover lose writes, so it gets much longer to confirm quickly.
  if math.abs(now - (tonumber(all_near_until) or 0)) >= FAR_MS then
    add_ratings(rated, ARG.far, now + FAR_MS)
  end
  return rated
end

local ratings = is_strict and {} or rate_replicas()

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

local function sample_if_due()
  local since_sample_ms = math.abs(now - (tonumber(sampled_at) or 0)) -- clocks can go back
  if since_sample_ms < SAMPLE_MS then return end
  local last_offset, last_departures = read_own('sampled_offset', 'departures')
  local departures = count_departures()
  local has_departure = departures > (tonumber(last_departures) or 0)
  local was_waiting = is_strict or (is_same_server and protected == '1')
  -- Check for departures only after a time without calls. If every departure caused a pause, a
  -- replica whose full sync keeps failing would stop all work.
  if was_waiting and has_departure and since_sample_ms >= UNWATCHED_MS then
    -- A replica disconnected while this script was not being called, and may have been promoted to
    -- primary. Its address is not known, so no call is confirmed for GRACE_MS.
    add_required('unknown', now)
  end
  if is_strict then change('durability', 'replicas') end
  change('replication_id', replication_id)
  change('sampled_at', now)
  change('sampled_offset', current_offset)
  change('expected_offset', last_offset or 0)
  change('departures', departures)
end

-- Requires the replicas that keep up now. Also requires those in `stored_entries`, which were
-- required before, unless they have been missing for `grace_ms`.
local function require_known_replicas(keeping_up, stored_entries, grace_ms)
  local unmatched = {}
  for _, address in ipairs(keeping_up) do
    add_required(address, 0)
    unmatched[address] = (unmatched[address] or 0) + 1
  end
  for address, missing_since in string.gmatch(stored_entries, '(%S*)@(%d+)') do
    local since_ms = missing_since == '0' and now or tonumber(missing_since)
    if (unmatched[address] or 0) > 0 then
      unmatched[address] = unmatched[address] - 1
    elseif math.abs(now - since_ms) < grace_ms then
      if not is_ignored(ratings, address) then add_required(address, since_ms) end
    elseif not is_strict and string.find(info, address .. 'state=online', 1, true) then
      -- It is connected but behind. Without a rating, each time it fell behind would cause a pause.
      ratings[address] = now + LAGGING_MS
    end
  end
end

-- Stores the replicas' state, and returns whether Redis has accepted the write.
local function store_state(keeping_up)
  -- Without any replica, a call is held up only in the mode "replicas", or by the Sentinels.
  local fewest = (is_strict or ARG.is_repeat == '1') and 1 or 0
  if #keeping_up < math.max(#required, fewest) then change('stalled_at', now) end
  if not is_same_server then change('was_protected', protected or 0) end
  change('protected', #required >= math.max(#replicas_at(info, 0), 1) and 1 or 0)
  change('required', table.concat(required_entries, ' '))
  if were_all_near_until_now(stored_ratings, ratings) then change('all_near_until', now) end
  change('ratings', encode_ratings(ratings))
  -- At maxmemory, Redis allows a script's writes only if the first needs no memory, like PERSIST.
  if not try('PERSIST', META_KEY) then return false end
  redis.call('HSET', META_KEY, unpack(changes))
  return true
end

local function list_unrated(keeping_up)
  local unrated = {}
  for _, address in ipairs(is_strict and {} or keeping_up) do
    if not ratings[address] then unrated[#unrated + 1] = address end
  end
  return unrated
end

local function prepare()
  local keeping_up = without_ignored(ratings, replicas_at(info, tonumber(expected_offset) or 0))
  local entries_before = is_same_server and stored_required or ''
  local _, count_before = string.gsub(entries_before, ',@', '') -- This leaves out "unknown".
  local is_cut_off = not is_strict and #keeping_up == 0 and count_before > 1
  require_known_replicas(keeping_up, entries_before, is_cut_off and CUT_OFF_GRACE_MS or GRACE_MS)
  sample_if_due()
  local status = is_cut_off and 'cut-off' or 'wait'
  if not store_state(keeping_up) then status = 'read-only' end
  if #required == 0 and not is_strict then status = 'lost' end
  local offset = tonumber(current_offset)
  return { mode, status, replication_id, required, offset, list_unrated(keeping_up), now_us }
end

return prepare()
