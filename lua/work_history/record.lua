--[[
work_history/record: stores events in the work history, and moves the cursor.

The write is atomic, and happens only if the cursor is still where the caller read it. This ensures
that no event is recorded twice or skipped.

KEYS[1]  root      prefix of every key of the shard. Call this script only on shard 0

ARGV[1]  epoch     the leader's epoch
ARGV[2]  shard     the shard that the events come from, or "plans" for plan snapshots
ARGV[3]  after     the cursor's expected value, or "" if no cursor is stored yet
ARGV[4]  upto      the cursor's new value, which is the position of the last of these events
ARGV[5]  runs      additions to the agents' track records, as lines of "<agent> <task> <ms>
                   <outcomes>". <outcomes> has a letter per run: "s" (succeeded) or "f" (failed)
ARGV[6]  summaries task summaries, as lines of "<agent> <task> <event>[@<tenant>] <ms> <JSON>". Each
                   replaces the older summary with the same agent, task, event and tenant. A summary
                   is skipped if work_history/forget has left a tombstone for it
ARGV[7...] entries  the memory entries to add, each given as the 14 arguments of memory/add

Returns  "ok"      the events were stored; with any other reply, nothing was changed
         "moved"   the stored cursor is no longer `after`
         "full"    the agents' memory has no room for the entries

coordq/coordination/memory/work_history/task_summaries.py parses the stored summaries by position,
and coordq/fleet/agents/track_record_cache.py parses the track records.
]]
--- @import stale_epoch_error from lib/epoch
--- @import memory/lib/memory as memory
--- @import ADDITION_FIELDS, add_entry, read_addition from memory/lib/memory_add

local RECORDS_MAX = 2000
-- Rules add entries without end, so they leave the rest of each limit to the agents' own entries.
-- This must exceed the share at which entries become cold; see is_near_limit in retention.py.
local RULES_SHARE = 0.9
local OUTCOMES = '([' .. STATE.SUCCEEDED .. STATE.FAILED .. ']+)'
local cursors = KEYS[1] .. 'recorder:cursors'
local records = KEYS[1] .. 'track-records'
local times = KEYS[1] .. 'track-records:times'
local summaries = KEYS[1] .. 'task-summaries'
local summary_times = KEYS[1] .. 'task-summaries:times'
local tombstones = KEYS[1] .. 'task-summaries:forgotten'
local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
if (redis.call('HGET', cursors, ARG.shard) or '') ~= ARG.after then return 'moved' end

local entries = {}
local size = 0
for at = ARG_INDEX.entries, #ARGV, #ADDITION_FIELDS do
  local addition = read_addition(ARGV, at)
  entries[#entries + 1] = addition
  size = size + #addition.body
end

local function has_room()
  if #entries == 0 then return true end
  if not memory.fits(size + (1 - RULES_SHARE) * memory.limit(), #entries) then return false end
  local bytes = memory.total('bytes') + size
  local warm = redis.call('ZCARD', memory.root .. 'warm') + #entries
  return warm <= RULES_SHARE * entries[1].tier_max and bytes <= RULES_SHARE * entries[1].bytes_max
end

if not has_room() then return 'full' end

-- If a key has the wrong type, fail here, before anything is written.
redis.call('HLEN', records)
redis.call('ZCARD', times)
redis.call('HLEN', summaries)
redis.call('ZCARD', summary_times)
redis.call('ZCARD', tombstones)

-- Sets a hash field, and drops the oldest field if there are more than RECORDS_MAX.
local function keep(hash, by_time, field, ms, text)
  redis.call('HSET', hash, field, ms .. ' ' .. text)
  redis.call('ZADD', by_time, ms, field)
  if redis.call('ZCARD', by_time) > RECORDS_MAX then
    redis.call('HDEL', hash, redis.call('ZPOPMIN', by_time)[1])
  end
end

local function is_forgotten(summary)
  local id, version = string.match(summary, '^%["(%w+)".* (%d+)%]$')
  return id and redis.call('ZSCORE', tombstones, id .. ' ' .. version)
end

for _, addition in ipairs(entries) do
  add_entry(addition)
end
for field, ms, outcomes in string.gmatch(ARG.runs, '(%S+ %S+) (%d+) ' .. OUTCOMES) do
  local before = string.match(redis.call('HGET', records, field) or '', '^%d+ ' .. OUTCOMES .. '$')
    or ''
  keep(records, times, field, ms, string.sub(before .. outcomes, -TASKS.TRACK_RECORD_RUNS))
end
for field, ms, text in string.gmatch(ARG.summaries, '(%S+ %S+ %S+) (%d+) ([^\n]+)') do
  -- Never overwrite a newer summary, which may have come from another shard's events.
  local before_ms = tonumber(redis.call('ZSCORE', summary_times, field) or 0)
  if tonumber(ms) >= before_ms and not is_forgotten(text) then
    keep(summaries, summary_times, field, ms, text)
  end
end
redis.call('HSET', cursors, ARG.shard, ARG.upto)
return 'ok'
