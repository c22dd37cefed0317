--[[
bus/subscribe: creates or updates a consumer group. Call it on every shard.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  group     the group's name; @<agent> is the group of an agent's mailbox
ARGV[2]  settings  the group's settings and topic patterns, in the format of bus/lib/group
ARGV[3]  events    1 if the group also subscribes to events
ARGV[4]  only_new  1 to leave an existing group unchanged
ARGV[5]  for_session  1 if the group is a mailbox that is needed only to take part in a session
ARGV[6...] named   the 1-based positions of the values in `settings` that differ from the defaults

Returns  1 on success, or 0 if `only_new` is 1 and the group already exists with different settings

The group receives messages published from now on. In addition to the patterns in `settings`, the
group keeps those of its live members, and of listeners that may be restarting. If the group loses a
topic, bus/cleanup dead-letters the group's remaining messages on that topic.

A mailbox that exists only for sessions has the field `session_at` in bus:g:<group>. It holds the
time at which a session last needed the mailbox. bus/cleanup removes such a mailbox when it is
unused.
]]
--- @once
--- @guard layout_error from lib/layout
--- @import now_text from lib/clock
--- @import has_listeners, read_versions from bus/lib/group_versions
--- @import save_explicit_settings, save_group from bus/lib/save_group

local group = ARG.group
local settings = ARG.settings
local before = redis.call('HGET', KEYS[1] .. 'bus:groups', group)
local counters_key = KEYS[1] .. 'bus:g:' .. group
local is_for_session = ARG.for_session == '1'
if before and ARG.only_new == '1' then
  -- HDEL comes first because Redis allows it at maxmemory, and then allows the script's later
  -- writes too.
  local was_for_sessions = redis.pcall('HDEL', counters_key, 'session_at') == 1
  if was_for_sessions and is_for_session then
    redis.call('HSET', counters_key, 'session_at', now_text)
  end
  return before == settings and 1 or 0
end
local wants_events = ARG.events == '1'

-- Adds the topic patterns of a code version that is still in use to `settings`, so that its
-- consumers stay subscribed.
local function keep_patterns(version)
  local FORM = '^(%d+ %d+ %d %d %d+ )(%d)([^\n]*)'
  local _, version_events, version_patterns = string.match(version.text, FORM)
  if not version_patterns then return end
  local numbers, events, patterns = string.match(settings, FORM)
  if version_events == '1' then
    wants_events = true
    events = '1'
  end
  for pattern in string.gmatch(version_patterns, ' [%w_.*-]+') do
    if not string.find(patterns .. ' ', pattern .. ' ', 1, true) then
      patterns = patterns .. pattern
    end
  end
  settings = numbers .. events .. patterns
end

for _, version in ipairs(read_versions(group)) do
  if version.live or (version.kept and has_listeners(version.text)) then keep_patterns(version) end
end
save_group(group, settings, wants_events)
save_explicit_settings(group, {}, settings, { unpack(ARGV, ARG_INDEX.named) })
if is_for_session then redis.call('HSET', counters_key, 'session_at', now_text) end
return 1
