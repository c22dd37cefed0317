--[[
tasks/start_suspect: notes that a suspect begins to run alone, so that the next crash of its worker counts against it.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  member    "id|fence": the claim

Returns  1 noted, 0 the claim is no longer held: nothing was changed

See tasks/lib/release_claim.
]]
--- @include tasks/lib/record
-- first, as Redis allows it at maxmemory: a full Redis must be able to shrink
redis.call('PERSIST', KEYS[1] .. 'lease')
local task = redis.call('ZSCORE', KEYS[1] .. 'lease', ARG.member)
  and load_record(string.sub(ARG.member, 1, 22))
if not task or task.state ~= STATE.RUNNING or task.fence ~= string.sub(ARG.member, 24) then
  return 0
end
if remove_flag(task, FLAG.WAITING_SUSPECT) then
  redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task))
end
return 1
