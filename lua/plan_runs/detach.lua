--[[
plan_runs/detach: forgets the run of an item of a plan; the task itself is not changed.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  plan      its name
ARGV[2]  item      its id
ARGV[3]  run       the id of the run that the caller saw; a newer one stays
ARGV[4]  removed   "1" if the item of that run was removed, else ""

Returns  1
         an error STOPPED <who and why>: the fleet is read-only and the item was not removed,
           nothing was changed
]]
--- @include lib/reserve
--- @include lib/read_only
--- @include plan_runs/lib/plan_runs
local refused = ARG.removed == '' and read_only_error()
if refused then return refused end
local REMEMBERED_S = 86400
local id, entry = run_of(ARG.plan, ARG.item)
if id == ARG.run then
  redis.call('HDEL', runs_key(ARG.plan), 'item:' .. ARG.item, ARG.run, 'cost:' .. ARG.run)
  redis.call('ZREM', starts_key(ARG.plan), ARG.item)
  if ARG.removed == '1' then
    redis.call('SET', removed_key(ARG.item, entry), '1', 'EX', REMEMBERED_S)
    redis.call('HDEL', runs_key(ARG.plan), 'detached:' .. ARG.item)
  else
    redis.call('HSET', runs_key(ARG.plan), 'detached:' .. ARG.item, '1')
  end
end
return 1
