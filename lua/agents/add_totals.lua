--[[
agents/add_totals: adds finished runs to each agent's statistics.
Call it only on shard 0.

The caller reports cumulative counts, and the script adds only the increase since that caller's
previous report. A retry therefore counts nothing twice.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  source    ID of the reporter: one worker process, or one claim of an external agent
ARGV[2]  keep_ms   how long the source's counts are remembered, to make retries idempotent
ARGV[3...] agents  three values for each of up to 100 agents:
         name      the agent's name
         counts    "<succeeded> <failed> <worked_ms>": the source's cumulative counts
         saved     the counts of the source's last acknowledged call, used if Redis no longer
                   remembers the source

Returns  always 1

Totals are kept only for the AGENTS_MAX most recently active agents.
]]
--- @import now from lib/clock

local AGENTS_MAX = 10000
local totals_key = KEYS[1] .. 'agent-totals'
local updated_key = KEYS[1] .. 'agent-totals:updated'
local source_key = KEYS[1] .. 'agent-counts:' .. ARG.source

local function parse(text)
  local succeeded, failed, worked_ms =
    string.match(text and #text < 50 and text or '', '^(%d+) (%d+) (%d+)$')
  return succeeded and { tonumber(succeeded), tonumber(failed), tonumber(worked_ms) }
end

local function count_runs(counts)
  local succeeded, failed = unpack(counts)
  return succeeded + failed
end

-- This script must work at maxmemory. Redis checks its memory limit only on a script's first write,
-- so begin with a write that needs no memory.
redis.call('PEXPIRE', source_key, ARG.keep_ms)
for at = ARG_INDEX.agents, #ARGV, 3 do
  local name, counts_text, saved_text = unpack(ARGV, at, at + 2)
  local counts = parse(counts_text)
  local saved = parse(redis.call('HGET', source_key, name)) or parse(saved_text)
  if count_runs(counts) > count_runs(saved) then
    local total = parse(redis.call('HGET', totals_key, name)) or { 0, 0, 0 }
    for i = 1, 3 do
      total[i] = string.format('%.0f', total[i] + math.max(0, counts[i] - saved[i]))
    end
    redis.call('ZADD', updated_key, now, name)
    redis.call('HSET', totals_key, name, table.concat(total, ' '))
    redis.call('HSET', source_key, name, counts_text)
    if redis.call('ZCARD', updated_key) > AGENTS_MAX then
      redis.call('HDEL', totals_key, redis.call('ZPOPMIN', updated_key)[1])
    end
  end
end
redis.call('PEXPIRE', source_key, ARG.keep_ms)
return 1
