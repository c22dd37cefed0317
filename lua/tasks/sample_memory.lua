--[[
tasks/sample_memory: measures the memory use of a sample of the shard's keys.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  position  the SCAN cursor, or 0 for the first page

Returns  {position, keys, rows}, with a row {kind, state, queue, bytes} for each key measured
         position      the cursor for the next call, or "0" after the last page
         keys          how many of the server's keys were examined
         kind          the key name up to its first colon, without the root
         state, queue  the state and queue of the task that the key belongs to, or ""

SCAN returns keys in hash order, so the first pages are a random sample. The sample is empty if the
Redis user may not run SCAN.
]]
--- @import has_flag, load_record from tasks/lib/record

-- MEMORY USAGE extrapolates from 5 elements by default. But a few large entries make up most of a
-- journal or an output. Measuring all elements of a large key would block Redis.
local SAMPLES = '500'
local position, keys = unpack(redis.pcall('SCAN', ARG.position, 'COUNT', '100'))
if not position then return { '0', 0, {} } end
local rows = {}
for _, key in ipairs(keys) do
  if string.sub(key, 1, #KEYS[1]) == KEYS[1] then
    local kind, subject = string.match(key, '^([^:]*):?(.*)$', #KEYS[1] + 1)
    local task = #subject == LENGTH.ID and load_record(subject) or { state = '', queue = '' }
    local bytes = tonumber(redis.pcall('MEMORY', 'USAGE', key, 'SAMPLES', SAMPLES))
      or tonumber(redis.pcall('STRLEN', key))
      or 0
    -- A purged dead letter may still exist because its flow needs it. Report it as cancelled, so
    -- that its memory is not attributed to dead letters.
    local is_purged = task.state == STATE.FAILED and has_flag(task, FLAG.PURGED)
    rows[#rows + 1] = { kind, is_purged and STATE.CANCELLED or task.state, task.queue, bytes }
  end
end
return { position, #keys, rows }
