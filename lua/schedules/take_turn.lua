--[[
schedules/take_turn: chooses one worker at a time to check a shard for due schedules.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  worker    the worker's name
ARGV[2]  turn_ms   how long the turn lasts unless this worker calls again

Returns  {has_turn, workers}
         has_turn  1 if the caller was chosen. It is 0 if another worker has the turn, or if the
                   shard has no schedules
         workers   the number of registered workers, so that they can poll less often in a large
                   fleet

STRING schedules-turn names the worker. The turn is only an optimization: two workers may both
believe that they have the turn, since schedules/fire lets each occurrence fire once.
]]
local workers = redis.call('ZCARD', KEYS[1] .. 'workers')
if redis.call('EXISTS', KEYS[1] .. 'schedules') == 0 then return { 0, workers } end
local turn_key = KEYS[1] .. 'schedules-turn'
-- Unlike GET, MGET treats a key of the wrong type as missing instead of failing.
local holder = redis.call('MGET', turn_key)[1]
if holder and holder ~= ARG.worker then return { 0, workers } end
-- Take or renew the turn. Ignore an out-of-memory error, which would make the worker log a warning
-- even when no schedule is due.
redis.pcall('SET', turn_key, ARG.worker, 'PX', ARG.turn_ms)
return { 1, workers }
