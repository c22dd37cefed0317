--[[
bus/get_listeners: lists the versions of a consumer group that live workers run.

During a deploy, workers may declare different settings or listeners for the same group. Each
distinct declaration is called a version.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  group     the group's name
ARGV[2]  left      1 to also list versions whose workers are gone but may be restarting

Returns  a list with one string per version, which contains its settings and listeners (see
         bus/lib/group_versions). Versions with live workers come first.

The caller is itself a live worker. So if no version looks live, the leases must have expired during
a Redis outage. In that case, every version whose workers have not explicitly left is returned.
]]
--- @import has_listeners, read_versions from bus/lib/group_versions

local live, silent, restarting = {}, {}, {}
for _, version in ipairs(read_versions(ARG.group)) do
  if has_listeners(version.text) then
    if version.live then
      table.insert(live, version.text)
    elseif ARG.left == '1' and version.kept then
      table.insert(restarting, version.text)
    elseif not version.left then
      table.insert(silent, version.text)
    end
  end
end
local texts = #live > 0 and live or silent
table.sort(texts)
table.sort(restarting)
for _, text in ipairs(restarting) do
  table.insert(texts, text)
end
return texts
