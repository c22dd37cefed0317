--[[
verdicts/record: adds one decision to the judges' track records, at most once.

KEYS[1]  root      prefix of every key of shard 0

ARGV[1]  group     the name of the group of judges
ARGV[2]  decision  the decision's ID
ARGV[3]  dissent   the dissenting judges' views, as JSON. They are stored for an hour, during which
                   a repeated call has no effect
ARGV[4]  counts    `<judge> <counter> <amount>` for each counter to increment, joined by spaces
ARGV[5]  keep_s    the new TTL of the group's track records, in seconds
ARGV[6]  outcome   how the vote ended: "decided", "no-agreement" or "abandoned"

Returns  1 if the decision was recorded now, or 0 if an earlier call had recorded it
]]
--- @guard use_reserve_if_asked from lib/reserve
local DISSENT_KEPT_S = 3600
local dissent_key = KEYS[1] .. 'verdict-dissent:' .. ARG.decision
if not redis.call('SET', dissent_key, ARG.dissent, 'NX', 'EX', DISSENT_KEPT_S) then return 0 end
local records = KEYS[1] .. 'judge-records:' .. ARG.group
if redis.call('TYPE', records).ok ~= 'hash' then
  redis.call('UNLINK', records) -- Delete the key in case it has the wrong type.
end
for field, amount in string.gmatch(ARG.counts, '(%S+ %S+) (%d+)') do
  -- Reset a counter that is not an integer.
  if type(redis.pcall('HINCRBY', records, field, amount)) == 'table' then
    redis.call('HSET', records, field, amount)
  end
end
redis.call('EXPIRE', records, ARG.keep_s)
redis.pcall('HINCRBY', KEYS[1] .. 'counters', 'verdict ' .. ARG.group .. ' ' .. ARG.outcome, 1)
return 1
