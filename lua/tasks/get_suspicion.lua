--[[
tasks/get_suspicion: reads what decides when a suspect gets its turn in a worker.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  id        the task ID

Returns  {shared_crashes, started_ms, survived}, each of which is 0 if it is not known
         shared_crashes  how often the task has crashed beside other suspects
         started_ms      when its previous run began
         survived        1 if that run ended without a crash

See tasks/lib/release_claim.
]]
--- @import has_flag, load_record from tasks/lib/record

local task = load_record(ARG.id)
if not task then return { 0, 0, 0 } end
local _, shared_crashes = string.gsub(task.flags, FLAG.SHARED_CRASH, '')
local started_ms = redis.pcall('HGET', KEYS[1] .. 'put-backs:' .. ARG.id, 'started_ms')
return { shared_crashes, tonumber(started_ms) or 0, has_flag(task, FLAG.SURVIVED) and 1 or 0 }
