--[[
bus/subscribe: creates or changes a consumer group; each shard has all groups.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  group     its name; @<agent> is the group of an agent's mailbox
ARGV[2]  settings  see lib/group
ARGV[3]  events    1 when it subscribes to events, too
ARGV[4]  only_new  1: a group that exists is not changed

Returns  1 when it has these settings now, 0 when it exists with others and was not changed

It gets what is published from now on. bus/cleanup drops messages that it no longer subscribes to.
]]
--- @include lib/save_group
local group, settings = ARGV[1], ARGV[2]
local before = redis.call('HGET', KEYS[1] .. 'bus:groups', group)
if before == settings then return 1 end
if before and ARGV[4] == '1' then return 0 end
save_group(group, settings, ARGV[3] == '1')
return 1
