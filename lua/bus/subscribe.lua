--[[
bus/subscribe: creates or changes a consumer group; each shard has all groups.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  group     its name; @<agent> is the group of an agent's mailbox
ARGV[2]  settings  see bus/lib/group
ARGV[3]  events    1 when it subscribes to events, too
ARGV[4]  only_new  1: a group that exists is not changed
ARGV[5...]         the positions of the settings that are no defaults, from 1

Returns  1 when it has these settings now, 0 when it exists with others and was not changed

It gets what is published from now on. It keeps the patterns of members that are live, and of listeners that may be
restarting. bus/cleanup makes dead letters of messages that it no longer subscribes to.
]]
--- @include lib/layout
--- @include lib/clock
--- @include bus/lib/group_versions
--- @include bus/lib/save_group
local group, settings = ARG.group, ARG.settings
local before = redis.call('HGET', KEYS[1] .. 'bus:groups', group)
if before and ARG.only_new == '1' then return before == settings and 1 or 0 end
local FORM, wants_events = '^(%d+ %d+ %d %d %d+ )(%d)([^\n]*)', ARG.events == '1'
for _, version in ipairs(read_versions(group)) do
  local counts = version.live or version.kept and has_listeners(version.text)
  local _, events, patterns = string.match(counts and version.text or '', FORM)
  if events == '1' then
    wants_events, settings = true, string.gsub(settings, FORM, '%11%3')
  end
  for pattern in string.gmatch(patterns or '', ' [%w_.*-]+') do
    if not string.find(select(3, string.match(settings, FORM)) .. ' ', pattern .. ' ', 1, true) then
      settings = settings .. pattern
    end
  end
end
save_group(group, settings, wants_events)
save_explicit_settings(group, {}, settings, { unpack(ARGV, 5) })
return 1
