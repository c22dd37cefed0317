--[[
engine/take_snapshot_turn: decides whether the caller should ask this server for a snapshot now.

A snapshot is due if the server has neither an append-only file nor a replica, data has changed, and
the last snapshot is long enough ago. Only one caller gets the turn. See
coordq/work/process/snapshot_keeper.py, which does the rest.

KEYS[1]  root      prefix of every key of the shard

ARGV[1...] skipped the run IDs of servers for which the caller wants no turn

Returns  {action, run_id, is_first, is_lifted}
         action     "save"     the caller has the turn
                    "restore"  the caller should turn stop-writes-on-bgsave-error on again
                    "wait"     ask again soon
                    "none"     no snapshots are needed, or the caller cannot take them
         run_id     identifies the Redis process, or "" without INFO
         is_first   1 if this is the first turn since Redis started
         is_lifted  1 if coordq has turned stop-writes-on-bgsave-error off

  HASH marks:snapshots  `run`, `asked_ms`, `changes` and `cpu_ms` are the server's run ID, the time
                        and its counters at the last turn. For `lifted`, see engine/note_lifted_stop
]]
--- @import now, now_text from lib/clock
--- @import is_allowed from lib/optional_commands

local PAUSE_MIN_MS = 2000
local RETRY_MS = 10000
local COST_FACTOR = 30 -- The pause is this many times as long as a snapshot takes.
-- Every change of tasks, messages or settings uses one of these commands, and an idle fleet uses
-- none. Redis's own count of changes would include heartbeats. See also lib/count_change.
local CHANGES = { 'xadd', 'xack', 'rpush', 'unlink' }
local key = KEYS[1] .. 'marks:snapshots'

local function read_sections(...)
  local has_info, text = pcall(redis.call, 'INFO', ...)
  return has_info and text or ''
end

local function may_take_part()
  return redis.acl_check_cmd and is_allowed('INFO') and is_allowed('PERSIST', key)
end

if not may_take_part() then return { 'none', '', 0, 0 } end
local info = read_sections('server', 'persistence', 'replication')

local function field(name)
  local _, colon = string.find(info, '\n' .. name, 1, true)
  return colon and string.match(info, '^[%w.-]*', colon + 1) or ''
end

local function number(name)
  return tonumber(field(name)) or 0
end

local run_id = field('run_id:')
local stored = redis.call('HMGET', key, 'run', 'asked_ms', 'changes', 'cpu_ms', 'lifted')
local is_first = stored[1] ~= run_id
local asked_ms = tonumber(stored[2]) or 0
local is_lifted = stored[5] == run_id
local has_failed = field('rdb_last_bgsave_status:') ~= 'ok'
local saved_s = number('rdb_last_save_time:')

local function reply(action)
  return { action, run_id, is_first and 1 or 0, is_lifted and 1 or 0 }
end

local function is_skipped()
  for i = ARG_INDEX.skipped, #ARGV do
    if ARGV[i] == run_id then return true end
  end
  return false
end

-- Returns whether a snapshot is running, or has only just been asked for or written. It may be that
-- of another namespace. Use distances, since the clock may have stepped back.
local function is_saving()
  local since_ms = math.min(math.abs(now - asked_ms), math.abs(now - saved_s * 1000))
  return field('rdb_bgsave_in_progress:') == '1' or since_ms < PAUSE_MIN_MS
end

local function count_changes()
  local changes = 0
  for _, command in ipairs(CHANGES) do
    changes = changes + number('cmdstat_' .. command .. ':calls=')
  end
  return changes
end

-- Returns how long after the last turn the next one may be. The CPU time of Redis's child processes
-- includes the snapshots that other namespaces have asked for, so they all share one budget.
local function pause_ms(cpu_ms)
  if is_first then return 0 end
  local work_ms = cpu_ms - (tonumber(stored[4]) or cpu_ms) + number('latest_fork_usec:') / 1000
  -- This includes waiting for the disk, but is up to a second too long.
  local elapsed_ms = (number('rdb_last_bgsave_time_sec:') - 1) * 1000
  return math.max(COST_FACTOR * math.max(work_ms, elapsed_ms), has_failed and RETRY_MS or 0)
end

local function is_at_risk()
  return field('aof_enabled:') == '0' and field('connected_slaves:') == '0'
end

local function is_saved(changes)
  return not is_first and changes == tonumber(stored[3]) and saved_s >= math.floor(asked_ms / 1000)
end

-- The process that turned the setting off has died, or Redis itself has ended a series of failures.
if is_lifted and not has_failed and not is_saving() then return reply('restore') end
if not is_at_risk() or is_skipped() then return reply(is_lifted and 'wait' or 'none') end
if is_saving() then return reply('wait') end

info = info .. read_sections('commandstats', 'cpu', 'stats')
local changes = count_changes()
local cpu_ms =
  math.floor(1000 * (number('used_cpu_sys_children:') + number('used_cpu_user_children:')))
if is_saved(changes) then return reply('wait') end
if math.abs(now - asked_ms) < pause_ms(cpu_ms) then return reply('wait') end
-- This write works even at maxmemory. It fails if Redis already rejects writes, which is not for
-- coordq to change.
if type(redis.pcall('PERSIST', key)) == 'table' then return reply('wait') end
redis.call('HSET', key, 'run', run_id, 'asked_ms', now_text, 'changes', changes, 'cpu_ms', cpu_ms)
return reply('save')
