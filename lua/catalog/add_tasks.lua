--[[
catalog/add_tasks: adds up to 40 of an agent's task declarations to the catalog.

KEYS[1]  root      prefix of every key of shard 0

ARGV[1]  version   identifies one version of an agent: a digest of all its declarations
ARGV[2...] tasks   three values per task: its name, JSON with its agent and options, JSON with its
                   schemas

Returns  always 1

Only the 200 newest versions of each task name are kept. This cap matters only if agent names are
generated, because each new agent name adds a version.
]]
--- @import catalog/lib/versions as catalog

local VERSIONS_MAX = 200
local tasks_key = KEYS[1] .. 'catalog-tasks:' .. ARG.version

for i = ARG_INDEX.tasks, #ARGV, 3 do
  local name, declaration, schemas = ARGV[i], ARGV[i + 1], ARGV[i + 2]
  -- This write comes first because Redis allows it even at maxmemory. Once a script has written,
  -- Redis accepts all of its later writes.
  redis.call('HDEL', tasks_key, name)
  redis.call('HSET', tasks_key, name, declaration)
  redis.call('HSET', KEYS[1] .. 'catalog-schemas:' .. ARG.version, name, schemas)

  local versions = catalog.versions_of(name)
  if not string.find(table.concat(versions, ' '), ARG.version, 1, true) then
    versions[#versions + 1] = ARG.version
    redis.call('HSET', KEYS[1] .. 'catalog', name, table.concat(versions, ' '))
    if #versions > VERSIONS_MAX then catalog.remove(versions[1], name) end
  end
end
return 1
