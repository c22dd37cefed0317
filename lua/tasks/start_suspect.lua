--[[
tasks/start_suspect: notes that a task which is suspected of crashes begins to run alone.

The next crash of its worker then counts against it.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  member    "id|fence": the claim

Returns  1 noted, 0 the claim is no longer held: nothing was changed

See tasks/lib/release_claim.
]]
--- @include tasks/lib/record
-- This must work on a full Redis, which allows this first write and then all later ones.
redis.call('PERSIST', KEYS[1] .. 'lease')
local task = redis.call('ZSCORE', KEYS[1] .. 'lease', ARG.member)
  and load_record(string.sub(ARG.member, 1, LENGTH.ID))
if not runs_under(task, ARG.member) then return 0 end
if remove_flag(task, FLAG.WAITING_SUSPECT) then
  redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task))
end
return 1
