--[[
bus/list_channels: returns channels that hold messages, or did lately, those used last first.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  names     "channel channel ..."; "" for all
ARGV[2]  offset    how many to skip
ARGV[3]  limit     how many, 1 to 500

Returns  {{name, used_ms, critical, normal, low, bytes, max_entries, max_bytes, in, out, {group, + or -, ...}, full_ms}, ...}
         full_ms: when a publisher that waits for room last found it full, 0 for never;
         a channel that is named is also returned when it only has a capacity of its own; used_ms is 0 then

Capacities are those that apply to the next message, even if the channel has not been brought up to date.
]]
--- @include lib/clock
--- @include lib/topic
--- @include lib/channel
--- @include lib/match_groups
local version = redis.call('GET', KEYS[1] .. 'bus:version') or '0'

local function describe(name, used)
  local channel, counts = load_channel(name), {}
  if channel.v ~= version and string.sub(name, 1, 1) ~= '~' then channel.max, channel.bytes = capacity_of(name) end
  for lane in string.gmatch('cnl', '.') do
    counts[#counts + 1] = redis.call('XLEN', KEYS[1] .. 'bus:s:' .. lane .. name)
  end
  return { name, used, counts[1], counts[2], counts[3], channel.b, channel.max, channel.bytes, channel.published,
    channel.removed,
    redis.call('HGETALL', KEYS[1] .. 'bus:channel-groups:' .. name), math.max(channel.c, channel.n, channel.l) }
end

local found, key = {}, KEYS[1] .. 'bus:channels'
for name in string.gmatch(ARGV[1], '[^ ]+') do
  local used = redis.call('ZSCORE', key, name) or redis.call('HEXISTS', KEYS[1] .. 'bus:capacities', name) == 1 and '0'
  if used then found[#found + 1] = describe(name, used) end
end
if ARGV[1] ~= '' then return found end
local page = redis.call('ZREVRANGE', key, ARGV[2], ARGV[2] + ARGV[3] - 1, 'WITHSCORES')
for i = 1, #page, 2 do found[#found + 1] = describe(page[i], page[i + 1]) end
return found
