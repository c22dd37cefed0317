--[[
bus/get_listeners: lists the versions of a consumer group that live workers run.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  group     its name

Returns  {text, ...}: settings and listeners of each version, see lib/group_versions
]]
--- @include lib/clock
--- @include lib/group_versions
local texts = {}
for _, version in ipairs(read_versions(ARGV[1])) do
  if has_listeners(version.text) and version.live then texts[#texts + 1] = version.text end
end
return texts
