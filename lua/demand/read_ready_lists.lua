--[[
demand/read_ready_lists: reads a page of ready tasks, and returns the limits that apply to each.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  amount    how many entries to read from each list, at most 100
ARGV[2...] lists   two values for each ready list: its name as "<queue>:<list>" (see
                   tasks/lib/ready_lists), and the index at which to start reading

Returns  one row {length, entries, tasks} per list, in order. Later lists are left out if the work
         budget (lib/work) runs out. `tasks` contains {limiters, cost, holds_permits, has_paid} for
         each ready task.
         length         the length of the whole list
         entries        the number of entries read, including those whose task is no longer ready
         limiters       all limiters that the task counts against, separated by spaces
         cost           the quota units that starting the task uses, as a string
         holds_permits  1 if the task still holds permits from a crashed run, or counts as holding
                        its unique key's permit (see tasks/lib/supersede); otherwise 0
         has_paid       1 if the task was already charged to its rates and quotas; otherwise 0
]]
--- @import spend_work, work_left from lib/work
--- @import limits/lib/limit_state as limits
--- @import has_any_flag, has_flag, load_record from tasks/lib/record

local function read_list(key, first)
  local length = redis.pcall('LLEN', key)
  spend_work(3)
  if type(length) ~= 'number' then return { 0, 0, {} } end -- The key is not a list.
  local entries_read = 0
  local tasks = {}
  for _, entry in ipairs(redis.call('LRANGE', key, first, first + ARG.amount - 1)) do
    local task = load_record(string.sub(entry, 1, LENGTH.ID))
    if task and task.state == STATE.READY then
      tasks[#tasks + 1] = {
        table.concat(limits.limiters_of(task), ' '),
        tostring(limits.cost_of(task)),
        has_any_flag(task, FLAG.HOLDS_PERMITS .. FLAG.SUPERSEDED) and 1 or 0,
        has_flag(task, FLAG.PAID_LIMITS) and 1 or 0,
      }
    end
    entries_read = entries_read + 1
    spend_work(3 + (task and #task.text or 0) / WORK.BYTES_PER_UNIT)
    if work_left() <= 0 then break end
  end
  return { length, entries_read, tasks }
end

local reply = {}
for at = ARG_INDEX.lists, #ARGV, 2 do
  reply[#reply + 1] = read_list(KEYS[1] .. 'ready:' .. ARGV[at], tonumber(ARGV[at + 1]))
  if work_left() <= 0 then break end
end
return reply
