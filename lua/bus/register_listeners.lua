--[[
bus/register_listeners: registers a worker with a consumer group, and updates the group's settings.

During a deploy, the workers of a consumer group run different versions of the code. Each version
has its own settings and topic patterns.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  action    "join", "renew", "leave" if the worker may restart, or "quit" if it will not
ARGV[2]  worker    the worker's name
ARGV[3]  group     the group's name
ARGV[4]  version   a hash of `text`, which identifies the code version
ARGV[5]  text      the group settings and listeners that this version declares; see
                   bus/lib/group_versions
ARGV[6...] named   the 1-based positions of the settings in `text` that were set explicitly. Only a
                   joining subscription passes these.

Returns  the group's explicitly configured max_deliveries (see bus/lib/save_group), or 0 if it has
         none. "leave" and "quit" always return 0.

The group gets the patterns of all versions, and the largest value of each setting. A listener's
default never overrides a setting that was set explicitly on the group.

A version is removed ten minutes after the lease of its last worker has ended, which allows time for
a deploy. A worker that renews late removes no versions, because a Redis outage may have delayed all
workers. It extends the other versions' leases by 15 s instead. If a worker joins after all others
have left, its settings replace theirs at once. The old patterns stay, since those workers may come
back.

A client's subscription also registers here, like a worker without listeners. It adds patterns,
changes only the settings that it sets explicitly, and does not recreate a deleted group when it
renews. It is removed when its lease has ended, or when it is replaced.
]]
--- @import now, now_text from lib/clock
--- @import get_group_settings, parse_group_settings from bus/lib/group
--- @import LEASE_MS, LEFT, REPLACED, has_listeners, members_key from bus/lib/group_versions
--- @import read_versions from bus/lib/group_versions
--- @import get_explicit_settings, save_explicit_settings, save_group from bus/lib/save_group

-- This no-op write is allowed at maxmemory, and makes Redis accept the script's later writes.
-- Workers must be able to join a full Redis in order to drain it.
redis.call('PERSIST', KEYS[1] .. 'bus:consumer-heartbeats')
local KEEP_MS = 86400000
local PAGE = 100
local LATE = '+'
-- A group's stored settings begin with six numbers (see bus/lib/group). These are the indexes of
-- the delivery limit, and of the flag that says whether the group reads events.
local DELIVERIES_AT = 2
local EVENTS_AT = 6
local action = ARG.action
local worker = ARG.worker
local group = ARG.group
local versions_key = KEYS[1] .. 'bus:group-versions:' .. group
local members = members_key(group, ARG.version)
local is_subscription = not has_listeners(ARG.text)

local function add_member(name, for_ms)
  redis.call('ZADD', members, string.format('%.0f', now + for_ms), name)
  redis.call('ZREM', members, REPLACED)
  redis.call('PEXPIRE', members, KEEP_MS)
  local expired = redis.call('ZRANGEBYSCORE', members, '-inf', now_text, 'LIMIT', 0, PAGE)
  if #expired > 0 then redis.call('ZREM', members, unpack(expired)) end
end

local function mark_replaced(version)
  local key = members_key(group, version.id)
  local lease_end = redis.call('ZSCORE', key, LEFT)
  if lease_end then
    redis.call('ZADD', key, lease_end, REPLACED)
    redis.call('ZREM', key, LEFT)
  end
  version.replaced = true
end

local function have_all_left(versions)
  for _, version in ipairs(versions) do
    if not version.left then return false end
  end
  return true
end

-- Returns a code version's stored settings and listeners, as input for `merge`. If the version has
-- been replaced, omits the listeners, which makes `merge` use only the version's topic patterns.
local function text_to_merge(version)
  if version.replaced then return string.match(version.text, '^[^\n]*') end
  return version.text
end

-- Extends the lease of another code version, when the calling worker was late in renewing its own
-- lease. The cause may be a Redis outage, which would have delayed the other version's workers too.
local function extend_lease(version)
  if version.left then return end
  local lease_end = string.format('%.0f', now + LEASE_MS / 2)
  redis.call('ZADD', members_key(group, version.id), lease_end, LATE)
end

-- Removes the group's other code versions whose workers are gone for good. Returns the stored texts
-- of the other versions that remain, and whether any version was removed.
local function remove_ended()
  local versions = read_versions(group)
  local texts = {}
  local removed = false
  local in_time = action == 'renew'
    and tonumber(redis.call('ZSCORE', members, worker) or 0) > now + LEASE_MS / 2
  local all_left = action == 'join' and have_all_left(versions)
  for _, version in ipairs(versions) do
    if version.id ~= ARG.version then
      local may_restart = version.kept and has_listeners(version.text)
      if (all_left and not may_restart) or (in_time and not version.kept) then
        redis.call('HDEL', versions_key, version.id)
        redis.call('UNLINK', members_key(group, version.id))
        removed = true
      else
        if all_left then mark_replaced(version) end
        if action == 'renew' and not in_time then extend_lease(version) end
        texts[#texts + 1] = text_to_merge(version)
      end
    end
  end
  return texts, removed
end

-- Fills `numbers` with the group's stored settings, overridden by the subscription's explicit
-- settings. The last number, the events flag, is unchanged because it depends on the patterns.
local function keep_settings(numbers)
  local FORM = '^(%d+) (%d+) (%d) (%d) (%d+) '
  local own = { string.match(ARG.text, FORM) }
  local kept = { string.match(redis.call('HGET', KEYS[1] .. 'bus:groups', group) or '', FORM) }
  for at = ARG_INDEX.named, #ARGV do
    kept[tonumber(ARGV[at])] = false
  end
  for at = 1, #own do
    numbers[at] = tonumber(kept[at] or own[at])
  end
end

-- Returns whether a code version's settings are within the bounds that ConsumerGroup accepts.
-- Merging invalid settings from one version would make the whole group unreadable.
local function is_valid(line)
  local DAY_MS = 86400000
  local settings = parse_group_settings(line)
  return settings
    and settings.visibility <= DAY_MS
    and settings.deliveries <= 1000
    and settings.abandon <= 3650 * DAY_MS
    and string.find(line .. ' ', '^%d+ %d+ [01] [01] %d+ [01] [%w _.*-]*$')
    and not string.find(line, ' ' .. string.rep('%S', 201))
end

-- Applies the group's explicit settings (see bus/lib/save_group) to the merged settings in
-- `numbers`. They override a listener's defaults, but not a value that a listener sets explicitly.
local function replace_defaults(numbers, texts)
  local named = get_explicit_settings(group)
  for _, text in ipairs(texts) do
    for at in string.gmatch(string.match(text, '\n(%d*)$') or '', '%d') do
      named[tonumber(at)] = nil
    end
  end
  for at, value in pairs(named) do
    numbers[at] = value
  end
end

-- Merges the group settings of all code versions. Returns the settings string, and whether any
-- version subscribes to events.
local function merge(texts)
  local numbers = { 0, 0, 0, 0, 0, 0 }
  local patterns = {}
  local seen = {}
  table.sort(texts)
  for _, text in ipairs(texts) do
    local line = string.match(text, '^[^\n]*')
    local at = 0
    for word in string.gmatch(is_valid(line) and line or '', '[^ ]+') do
      at = at + 1
      if at <= #numbers then
        if at == EVENTS_AT or has_listeners(text) then
          numbers[at] = math.max(numbers[at], tonumber(word) or 0)
        end
      elseif not seen[word] then
        seen[word] = true
        patterns[#patterns + 1] = ' ' .. word
      end
    end
  end
  if is_subscription then
    keep_settings(numbers)
  else
    replace_defaults(numbers, texts)
  end
  return string.format('%.0f %.0f %.0f %.0f %.0f %.0f', unpack(numbers)) .. table.concat(patterns),
    numbers[EVENTS_AT] == 1
end

-- Returns true if the group no longer exists, or lacks a topic pattern that this worker needs.
local function lacks_own_patterns()
  local settings = get_group_settings(group)
  if not settings then return true end
  local own_settings = parse_group_settings(string.match(ARG.text, '^[^\n]*'))
  for pattern in string.gmatch(own_settings.patterns, ' [^ ]+') do
    if not string.find(settings.patterns .. ' ', pattern .. ' ', 1, true) then return true end
  end
  return false
end

if action == 'leave' or action == 'quit' then
  if redis.call('ZREM', members, worker) == 1 and action == 'leave' then
    add_member(LEFT, LEASE_MS)
  end
  return 0
end
if is_subscription and action == 'renew' and not get_group_settings(group) then return 0 end
if #ARGV >= ARG_INDEX.named then
  local positions = { unpack(ARGV, ARG_INDEX.named) }
  save_explicit_settings(group, get_explicit_settings(group), ARG.text, positions)
end
if action == 'join' then redis.pcall('HDEL', KEYS[1] .. 'bus:g:' .. group, 'retired_until') end
local texts, removed = remove_ended()
add_member(worker, LEASE_MS)
local added = redis.call('HSET', versions_key, ARG.version, ARG.text) == 1
redis.call('PEXPIRE', versions_key, KEEP_MS)
if action == 'join' or added or removed or lacks_own_patterns() then
  texts[#texts + 1] = ARG.text
  save_group(group, merge(texts))
end
return get_explicit_settings(group)[DELIVERIES_AT] or 0
