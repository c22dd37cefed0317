--[[
tasks/store_step: stores the result of one step of a running task.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  member    "id|fence": the claim; a step of any other is refused
ARGV[2]  step      what identifies the step within its task
ARGV[3]  text      a line of facts, and then the result; only clients read it
ARGV[4]  most      how many steps a task may have
ARGV[5]  total     as in limits/spend; "" when there is nothing to book

Returns  1 stored; 0 the claim is no longer held; -1 the task has `most` steps already

HASH steps:<id> has two fields for each step: <n>, its text, where n counts from 1 in the order of
completion, and k:<step>, which is n. The record gets FLAG.HAS_STEPS, and the hash lives as long as
the record, see tasks/lib/retention. A step that is stored again is replaced: its run was cancelled
before the reply, repeated it, and goes on with this result.
]]
--- @include tasks/lib/record
if ARG.total ~= '' then
  --- @include limits/lib/book_spending
  book_spending(ARG.member, tonumber(ARG.total))
end
if not redis.call('ZSCORE', KEYS[1] .. 'lease', ARG.member) then return 0 end
-- This must work on a full Redis, which allows this first write and then all later ones.
redis.call('PERSIST', KEYS[1] .. 'lease')
local id = string.sub(ARG.member, 1, LENGTH.ID)
local key = KEYS[1] .. 'steps:' .. id
local number = tonumber(redis.call('HGET', key, 'k:' .. ARG.step) or '')
  or math.floor(redis.call('HLEN', key) / 2) + 1
if number > tonumber(ARG.most) then return -1 end
if number == 1 then
  local task = load_record(id)
  if not task then return 0 end
  add_flag(task, FLAG.HAS_STEPS)
  redis.call('SET', KEYS[1] .. 't:' .. id, format_record(task))
end
redis.call('HSET', key, number, ARG.text, 'k:' .. ARG.step, number)
return 1
