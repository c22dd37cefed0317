--[[
tasks/get_children: returns a page of the tasks that a task has spawned.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  id        the parent
ARGV[2]  cursor    of HSCAN; 0 for the first page

Returns  {cursor, {"k:<key>", "<digest> <id>", ...}}  see lib/spawn; the cursor of the last page is 0
         {}                                          there is no such task
]]
if redis.call('EXISTS', KEYS[1] .. 't:' .. ARGV[1]) == 0 then return {} end
return redis.call('HSCAN', KEYS[1] .. 'spawned:' .. ARGV[1], ARGV[2], 'MATCH', 'k:*', 'COUNT', 500)
