--[[
tasks/notify_on_completion: returns the records of ended tasks, and subscribes to unfinished tasks.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  reply_to  the name of the caller's reply list, LIST reply-list:<name>, which it reads with
                   BLPOP. Pass "" to read the tasks without subscribing
ARGV[2...] ids     up to 500 task IDs

Returns  a list with one of these values per ID. It ends early once about 256 KiB have been read.
         record    the task has ended, and this is its record
         ""        the task has not ended
         false     the task does not exist
         0         the task's flow seems abandoned: it is over 10 seconds old but has not started

The reply list gets "<id>\n<record>" when an unfinished task ends. A large error is included in the
record in full, but a large result is not; see tasks/lib/outcome.
]]
--- @inline tasks/lib/record
--- @import now from lib/clock
--- @import with_outcome from tasks/lib/outcome
--- @import format_record, has_ended, option, parse_record from tasks/lib/record

local REPLY_LISTS_MAX = 16
local bytes_left = LENGTH.PAGE

-- Adds the caller's reply list to a task's record, so that the caller is notified when the task
-- ends. Does nothing if the record already names that list, or already names REPLY_LISTS_MAX lists.
local function add_reply_list(task, key)
  -- Count the comma-separated names. The second result of gsub is the number of matches.
  local _, amount = string.gsub(task.reply_to .. ',', ',', ',')
  local is_listed = string.find(',' .. task.reply_to .. ',', ',' .. ARG.reply_to .. ',', 1, true)
  if is_listed or amount >= REPLY_LISTS_MAX then return end
  task.reply_to = task.reply_to == '-' and ARG.reply_to or task.reply_to .. ',' .. ARG.reply_to
  -- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
  -- only if its first write needs memory, and PERSIST needs none.
  redis.call('PERSIST', key)
  redis.call('SET', key, format_record(task))
end

local abandoned_flows = {}

-- Returns whether a task's flow was never fully created, so that the task will never run.
local function is_abandoned(task)
  local flow = task.state == STATE.WAITING and option(task, OPTION.FLOW)
  if not flow then return false end
  if abandoned_flows[flow] == nil then
    local state, created =
      unpack(redis.call('HMGET', KEYS[1] .. 'flow:' .. flow, 'state', 'created'))
    abandoned_flows[flow] = false
    if state == 'building' then
      abandoned_flows[flow] = now - (tonumber(created) or now) > FLOWS.BUILDING_MAX_MS
    end
  end
  return abandoned_flows[flow]
end

local reply = {}
for at = ARG_INDEX.ids, #ARGV do
  local id = ARGV[at]
  local key = KEYS[1] .. 't:' .. id
  local text = redis.call('GET', key)
  local task = text and parse_record(text)
  if not task then
    reply[#reply + 1] = text
  elseif has_ended(task) then
    task.id = id
    text = with_outcome(task, 0)
    reply[#reply + 1] = text
  elseif is_abandoned(task) then
    reply[#reply + 1] = 0
  else
    if ARG.reply_to ~= '' then add_reply_list(task, key) end
    reply[#reply + 1] = ''
  end
  bytes_left = bytes_left - #(text or '')
  if bytes_left <= 0 then break end
end
return reply
