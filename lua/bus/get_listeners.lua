--[[
bus/get_listeners: lists the versions of a consumer group that live workers run.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  group     its name

Returns  {text, ...}: settings and listeners of each version, see lib/group_versions

If no lease is left, not even that of the worker that asks, Redis was away: all versions count that have not left.
]]
--- @include lib/clock
--- @include lib/group_versions
local live, silent = {}, {}
for _, version in ipairs(read_versions(ARGV[1])) do
  if has_listeners(version.text) and not version.left then table.insert(version.live and live or silent, version.text) end
end
return #live > 0 and live or silent
