--[[
engine/tick: runs the periodic checks of a worker or a supervisor in one request.

KEYS[1]  root      prefix of every key of the shard

ARGV[1...] checks  any number of checks. Each consists of a count, followed by that many values: the
                   name of a read-only Redis command or an embedded script, and its arguments. An
                   example is 2, "GET", <key>.

Returns  {result, ...}
         result  {reply} for each check that succeeded, or {} for one that failed. Run a failed
                 check on its own to see its error.

Do not embed a script that changes tasks, since it may need a call's whole work budget. Do not embed
a script that takes a nonce or the number of shards either.
]]
local scripts = {
  --- @embed agents/expire
  --- @embed durability/prepare_wait
  --- @embed engine/check_data_loss
  --- @embed engine/take_snapshot_turn
  --- @embed schedules/declare
  --- @embed schedules/get
  --- @embed schedules/take_turn
  --- @embed supervisor/read_heartbeats
  --- @embed tasks/watch_leases
  --- @embed topology/get
  --- @embed work_history/get_settings
}

local function run_check(name, ...)
  if scripts[name] then return scripts[name]({ ... }) end
  return redis.call(name, ...)
end

local replies = {}
local position = ARG_INDEX.checks
while position <= #ARGV do
  local last = position + tonumber(ARGV[position])
  local has_returned, reply = pcall(run_check, unpack(ARGV, position + 1, last))
  local has_failed = not has_returned or (type(reply) == 'table' and reply.err)
  replies[#replies + 1] = has_failed and {} or { reply }
  position = last + 1
end
return replies
