--[[
tasks/count_queue_page: counts a page of what a large queue holds.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  queue     its name
ARGV[2]  where     line | park | due | lease: a ready list, tasks that wait for a limit, scheduled or running ones
ARGV[3]  list      which ready list, or which slot of a limit; "" for due and lease
ARGV[4]  from      "0", then what the page before returned

Returns  {token, from, amount, bytes, {id, bytes, ...}}
         token   changes with every change of the queue: pages with different tokens do not add up
         from    of the next page, "" after the last
         amount  tasks that no other page counts, and their bytes
         {...}   tasks that another page may name as well: count each once

Ready lists and tasks that wait for limits are read from their ends, and due from the latest moment, because claims and
time remove entries at the other side: while the token stays the same no entry is missed.
]]
--- @include lib/clock
--- @include lib/record
--- @include lib/event
--- @include lib/queue
--- @include lib/ready_lists
--- @include lib/make_ready
--- @include lib/count_queue
local PAGE = 500
local queue, from = ARGV[1], ARGV[4]
local amount, bytes, repeatable, next_page = 0, 0, {}, ''

local function count_task(id, size, may_repeat)
  if may_repeat then
    repeatable[#repeatable + 1], repeatable[#repeatable + 2] = id, size
  else
    amount, bytes = amount + 1, bytes + size
  end
end

local function of_queue(task)
  if task.queue == queue then count_task(task.id, task_bytes(task), ARGV[2] == 'lease') end
end

if ARGV[2] == 'line' then
  local last = -1 - tonumber(from)
  local entries = redis.call('LRANGE', KEYS[1] .. 'ready:' .. queue .. ':' .. ARGV[3], last - PAGE + 1, last)
  each_ready(entries, count_task)
  if #entries == PAGE then next_page = string.format('%.0f', from + PAGE) end
elseif ARGV[2] == 'park' then
  local entries = redis.call('ZREVRANGE', KEYS[1] .. 'limit-waiting:' .. ARGV[3], from, from + PAGE - 1)
  each_waiting_for_limit(queue, entries, count_task)
  if #entries == PAGE then next_page = string.format('%.0f', from + PAGE) end
elseif ARGV[2] == 'due' then
  local members = redis.call('ZREVRANGE', KEYS[1] .. 'due', from, from + PAGE - 1)
  each_in_state(members, 'd', of_queue)
  if #members == PAGE then next_page = string.format('%.0f', from + PAGE) end
else
  local page = redis.call('ZSCAN', KEYS[1] .. 'lease', from, 'COUNT', PAGE)
  local members = {}
  for i = 1, #page[2], 2 do members[#members + 1] = page[2][i] end
  each_in_state(members, 'r', of_queue)
  if page[1] ~= '0' then next_page = page[1] end
end
return { queue_token(queue), next_page, amount, bytes, repeatable }
