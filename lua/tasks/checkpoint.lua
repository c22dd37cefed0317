--[[
tasks/checkpoint: stores a checkpoint of a running task, from which its next attempt continues.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  member    "id|fence": the claim; a checkpoint by any other is refused
ARGV[2]  state     JSON, at most 1 MiB; see tasks/lib/checkpoints
ARGV[3]  steps     keep | forget: whether the next attempt gets the results of the steps so far

Returns  1 stored, 0 the claim is no longer held: nothing was changed

Each checkpoint replaces the one before. Every later attempt gets it, also after a requeue. It is
deleted when the task succeeds, or with its record.
]]
--- @include tasks/lib/record
--- @include tasks/lib/checkpoints
if not redis.call('ZSCORE', KEYS[1] .. 'lease', ARG.member) then return 0 end
local task = load_record(string.sub(ARG.member, 1, LENGTH.ID))
if
  not task
  or task.state ~= STATE.RUNNING
  or task.fence ~= string.sub(ARG.member, LENGTH.ID + 2)
then
  return 0
end
if ARG.steps == 'forget' then redis.call('UNLINK', KEYS[1] .. 'steps:' .. task.id) end
local had_checkpoint = has_checkpoint(task)
save_checkpoint(task, 'state', ARG.state)
if not had_checkpoint then redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task)) end
return 1
