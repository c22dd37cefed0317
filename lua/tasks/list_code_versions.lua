--[[
tasks/list_code_versions: lists the versions of the code that workers have run recently.

KEYS[1]  root      prefix of every key of the shard

Returns  a list of versions, exactly as they were passed to tasks/register_code_version
]]
--- @import now from lib/clock

return redis.call('ZRANGEBYSCORE', KEYS[1] .. 'code-versions', string.format('(%.0f', now), '+inf')
