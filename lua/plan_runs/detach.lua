--[[
plan_runs/detach: forgets the run of an item of a plan; the task or flow itself is not changed.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  plan      its name
ARGV[2]  item      its id
ARGV[3]  run       the id of the run that the caller saw; a newer one stays

Returns  1
         an error STOPPED <who and why>: the fleet is read-only, nothing was changed
]]
--- @include lib/clock
--- @include lib/read_only
--- @include lib/plan_runs
local refused = read_only_error()
if refused then return refused end
if run_of(ARGV[2]) == ARGV[3] then
  redis.call('HDEL', runs_key, 'item:' .. ARGV[2], ARGV[3])
  redis.call('ZREM', starts_key, ARGV[2])
end
return 1
