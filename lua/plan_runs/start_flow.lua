--[[
plan_runs/start_flow: starts the staged flow of an item of a plan, unless the item has a run.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  plan      its name
ARGV[2]  item      its id
ARGV[3]  replaces  "" or the id of the item's run, which is replaced if it has ended
ARGV[4]  entry     the new run, see lib/plan_runs
ARGV[5...]         the arguments of flows/start

Returns  {"started", id}  the item has this run, perhaps from a call whose reply was lost: nothing was changed
         {"no-plan"}      the plan was deleted
         {"no-item"}      this incarnation of the item was removed
         else as flows/start
]]
--- @include lib/start_flow
--- @include lib/plan_runs
local function link_to_item()
  redis.call('HSET', KEYS[1] .. 'flow:' .. ARGV[5], 'plan', ARGV[1])
  store_run(ARGV[2], ARGV[4], now)
end

return refuse_start(ARGV[2], ARGV[3], ARGV[4]) or start_flow(link_to_item, unpack(ARGV, 5))
