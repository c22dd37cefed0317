--[[
bus/list_channels: returns channels with current or recent messages, most recently used first.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  names     the channels to return, separated by spaces, or "" for all
ARGV[2]  offset    the number of channels to skip
ARGV[3]  limit     the maximum number of channels to return, from 1 to 500
ARGV[4]  cursor    "" for the first call, then the cursor that the previous call returned. Repeat
                   until the returned cursor is "".

Returns  {cursor, rows}, with this row for each channel:
         {name, used_ms, critical, normal, low, bytes, max_entries, max_bytes, in, out, groups,
         full_ms, is_full, lags}
         used_ms   the time of the last publish, or 0 if the channel is configured but unused
         groups    the channel's consumer groups, as {group, MEMBERSHIP, ...}
         full_ms   when a waiting publisher last found the channel full, or 0 if none has
         is_full   1 if the channel is full now, otherwise 0; see bus/lib/channel
         lags      each group's number of unfinished messages, in the order of `groups`. The list is
                   empty for a session or an empty channel.

`critical`, `normal` and `low` count the stored messages of each priority. `in` and `out` count the
messages that were published and removed. `max_entries` and `max_bytes` are the capacity that the
next publish will apply, even if the channel still caches an older setting.
]]
--- @import spend_work, work_left from lib/work
--- @import is_full, load_channel from bus/lib/channel
--- @import read_lags from bus/lib/done_counters
--- @import capacity_of from bus/lib/find_patterns

local version = redis.call('GET', KEYS[1] .. 'bus:version') or '0'

local function lags_of(channel, groups)
  local names = {}
  for i = 1, #groups, 2 do
    names[#names + 1] = groups[i]
  end
  spend_work(4 + #names / 2)
  return read_lags(channel, names)
end

local function describe(name, used)
  local channel = load_channel(name)
  local counts = {}
  if channel.version ~= version and string.sub(name, 1, 1) ~= CHANNEL.SESSION then
    channel.max_entries, channel.max_bytes = capacity_of(name)
  end
  for lane in string.gmatch(LANE.CRITICAL .. LANE.NORMAL .. LANE.LOW, '.') do
    counts[lane] = redis.call('XLEN', KEYS[1] .. 'bus:s:' .. lane .. name)
  end
  local groups = redis.call('HGETALL', KEYS[1] .. 'bus:channel-groups:' .. name)
  spend_work(15 + #groups / 4)
  local entries = counts[LANE.CRITICAL] + counts[LANE.NORMAL] + counts[LANE.LOW]
  local has_backlog = entries > 0 and string.sub(name, 1, 1) ~= CHANNEL.SESSION
  return {
    name,
    used,
    counts[LANE.CRITICAL],
    counts[LANE.NORMAL],
    counts[LANE.LOW],
    channel.used_bytes,
    channel.max_entries,
    channel.max_bytes,
    channel.published,
    channel.removed,
    groups,
    math.max(
      channel.full_at[LANE.CRITICAL],
      channel.full_at[LANE.NORMAL],
      channel.full_at[LANE.LOW]
    ),
    has_backlog and is_full(channel, entries) and 1 or 0,
    has_backlog and lags_of(channel, groups) or {},
  }
end

-- The first call chooses the channel names, and the cursor carries the remaining names to later
-- calls. So no channel is skipped or repeated if the order of bus:channels changes between calls.
local views = {}
local key = KEYS[1] .. 'bus:channels'
local names = ARG.cursor ~= '' and ARG.cursor or ARG.names
if names == '' then
  names = table.concat(redis.call('ZREVRANGE', key, ARG.offset, ARG.offset + ARG.limit - 1), ' ')
end
for at, name in string.gmatch(names, '()([^ ]+)') do
  -- Leave the channel to the next call if it has too many groups for the remaining work budget. The
  -- first channel is exempt, so that each call makes progress.
  local group_count = redis.call('HLEN', KEYS[1] .. 'bus:channel-groups:' .. name)
  if work_left() <= 0 or (#views > 0 and group_count > work_left()) then
    return { string.sub(names, at), views }
  end
  local used = redis.call('ZSCORE', key, name)
  if not used and redis.call('HEXISTS', KEYS[1] .. 'bus:capacities', name) == 1 then used = '0' end
  if used then views[#views + 1] = describe(name, used) end
end
return { '', views }
