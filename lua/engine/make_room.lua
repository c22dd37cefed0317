--[[
engine/make_room: deletes one page of expendable data from a nearly full Redis.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  is_full   1 if Redis has just rejected the caller's write for lack of memory, else 0

Returns  {has_deleted, has_reserve}
         has_deleted  1 if the call has made progress, in which case another call may delete more
         has_reserve  1 if running tasks may still write, see lib/reserve

Data is only deleted while memory use is above FILL_LEVEL.NEARLY_FULL. The history goes first, and
then the results that have outlived their promised time (see tasks/lib/keep_results). Next come the
large arguments of ended tasks, the logs of jobs (see jobs/lib/review_logs), the journals and
output of succeeded tasks, and then results that are None (see tasks/lib/spare_data). Within each
kind, the oldest data goes first.
A server that hides its memory use or its limit counts as nearly full only if `is_full` says so.

The leader calls this script regularly. Any client also calls it when Redis has rejected a script
for lack of memory.
]]
--- @import now from lib/clock
--- @import bytes_above, read_memory_use from lib/memory_use
--- @import spend_work, work_left from lib/work
--- @import maintain_history from history/lib/maintain
--- @import review_logs from jobs/lib/review_logs
--- @import close_results_page from tasks/lib/close_results_page
--- @import delete_arguments, has_spare_arguments from tasks/lib/delete_arguments
--- @import delete_journal, has_spare_journal from tasks/lib/delete_journal
--- @import drop_kept_results from tasks/lib/drop_kept_results
--- @import expire_result from tasks/lib/expire_result
--- @import result_ttl_ms from tasks/lib/expiring_record
--- @import list_spare_of_needed from tasks/lib/list_needed_data
--- @import has_ended, load_record, option from tasks/lib/record
--- @import tasks/lib/retention as retention
--- @import SPARE_PERIODS_S, spare_key from tasks/lib/spare_data

-- Never delete results, output or logs younger than this, so that a client that has just enqueued a
-- task has time to read them.
local RESULT_KEPT_MS = 5000
-- How many generations is_spared examines, which keeps a call short.
local GENERATIONS_MAX = 10
-- Callers go through all postponed tasks at most this often.
local POSTPONED_MS = 60000
-- How much one call frees if the server does not say how full it is.
local UNMEASURED_BYTES = 1024 * 1024
local wanted_bytes = bytes_above(FILL_LEVEL.NEARLY_FULL)
if ARG.is_full == '1' and read_memory_use() == 0 then wanted_bytes = UNMEASURED_BYTES end
if wanted_bytes == 0 then return { 0, 1 } end

-- Returns the oldest stream entry whose ID is at most `last_id`, or nil.
local function read_first_entry(key, last_id)
  local entry = redis.pcall('XRANGE', key, '-', last_id, 'COUNT', '1')[1]
  if not entry then return nil end
  local ended_ms = tonumber(string.match(entry[1], '^%d+'))
  return { key = key, id = entry[1], ended_ms = ended_ms, task_ids = entry[2][2] }
end

local function oldest_of(entries)
  local oldest
  for _, entry in pairs(entries) do
    if not oldest or entry.ended_ms < oldest.ended_ms then oldest = entry end
  end
  return oldest
end

-- Calls free(task) for the tasks that are listed under `kind`, oldest first. Stops when
-- `wanted_bytes` are freed or the work budget is used up. Returns when the oldest of them was
-- listed, or nil if there were none.
local function free_oldest(kind, last_id, free)
  local first_entries = {}
  for _, period_s in ipairs(SPARE_PERIODS_S) do
    local key = spare_key(kind, period_s)
    first_entries[key] = read_first_entry(key, last_id)
  end
  local oldest = oldest_of(first_entries)
  while wanted_bytes > 0 and work_left() > 0 and next(first_entries) do
    local entry = oldest_of(first_entries)
    redis.call('XDEL', entry.key, entry.id)
    first_entries[entry.key] = read_first_entry(entry.key, last_id)
    for id in string.gmatch(entry.task_ids, '%S+') do
      local task = load_record(id)
      if task then wanted_bytes = wanted_bytes - free(task) end
      spend_work(WORK.PER_TRANSITION)
    end
  end
  return oldest and oldest.ended_ms
end

local function free_arguments(task)
  return has_spare_arguments(task) and delete_arguments(task) or 0
end

-- Returns whether a task, or an ancestor on this shard, has just ended or is still needed. A reader
-- of an ancestor's output may also read the output of its descendants.
local function is_spared(task)
  for _ = 1, GENERATIONS_MAX do
    local _, is_needed = retention.needed_by(task)
    if is_needed or now - tonumber(task.since) < RESULT_KEPT_MS then return true end
    local parent_id = option(task, OPTION.SPAWNED_BY)
    task = parent_id and load_record(parent_id)
    -- An unfinished parent that does not need its child has released it, as continue_as_new does.
    if not task or not has_ended(task) then return false end
  end
  return false
end

local function free_journal(task)
  if not has_spare_journal(task) then return 0 end
  if not is_spared(task) then return delete_journal(task) end
  list_spare_of_needed('postponed', task.id, result_ttl_ms(task, task.text))
  return 0
end

-- Deletes a page of the data that goes after the history. Returns whether it has made progress.
local function free_task_data()
  close_results_page()
  local freed_bytes, had_old_results = drop_kept_results(wanted_bytes)
  wanted_bytes = wanted_bytes - freed_bytes
  -- Go on to the next kind in the same call. A busy fleet lists new arguments between any two
  -- calls, so the later kinds would never get a turn.
  local last_id = string.format('%.0f', now - RESULT_KEPT_MS)
  local had_arguments = free_oldest('arguments', '+', free_arguments)
  local had_logs = wanted_bytes > 0 and review_logs(RESULT_KEPT_MS, true)
  local had_journals = free_oldest('journals', last_id, free_journal)
  local had_results = free_oldest('results', last_id, expire_result)
  -- Tasks that are still needed return to the end of this list. If examining them again always
  -- counted as progress, callers would never stop.
  local wanted_before = wanted_bytes
  local postponed_ms = free_oldest('postponed', string.format('%.0f', now - 1), free_journal) or now
  local had_postponed = wanted_bytes < wanted_before or now - postponed_ms > POSTPONED_MS
  return had_old_results
    or had_arguments
    or had_logs
    or had_journals
    or had_results
    or had_postponed
end

-- At maxmemory, Redis allows a script's writes only if the first needs no memory, like PERSIST.
redis.call('PERSIST', KEYS[1] .. 'lease')
local has_deleted = maintain_history() > 0 or free_task_data()
return { has_deleted and 1 or 0, bytes_above(FILL_LEVEL.RESERVE) == 0 and 1 or 0 }
