--[[
catalog/get_declarations: reads all versions of a task, without their schemas.

KEYS[1]  root      prefix of every key of shard 0

ARGV[1]  name      the task's name

Returns  {{version, declaration, started_ms, is_live}, ...}
         version      a digest of everything that the agent declares
         declaration  JSON with the agent and the options
         started_ms   when the version last went from having no workers to having one
         is_live      1 if a worker runs the version, else 0
]]
--- @import catalog/lib/versions as catalog

local found = {}
for _, version in ipairs(catalog.versions_of(ARG.name)) do
  found[#found + 1] = {
    version,
    redis.call('HGET', KEYS[1] .. 'catalog-tasks:' .. version, ARG.name) or '',
    redis.call('ZSCORE', KEYS[1] .. 'catalog-versions', version) or '0',
    catalog.is_live(version) and 1 or 0,
  }
end
return found
