--[[
tasks/count_queue_page: counts one page of a large queue's tasks, to verify its counters.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  queue     the queue name if `where` is "line" or "token", otherwise ""
ARGV[2]  where     what to count:
                   line   one ready list of the queue
                   park   the tasks of all queues that wait for one limiter
                   due    the scheduled tasks of all queues
                   lease  the running tasks of all queues
                   token  nothing; only the token is returned
ARGV[3]  list      the ready list for "line", the limiter for "park", otherwise ""
ARGV[4]  from      "0" to begin, then the value from the previous reply

Returns  {token, from, amount, bytes, {queue, id, bytes, ...}}
         token   a fingerprint of the queue's counters. The sum of the pages is valid only if all
                 pages return the same token
         from    where the next page starts; "" after the last page
         amount  the number of tasks that appear on no other page
         bytes   the total size of those tasks
         {...}   tasks that may also appear on other pages, which the caller must deduplicate

Ready lists are read from the tail, because claims remove entries from the head. No entry is missed
while the token stays the same. The sorted sets are read with ZSCAN, because other queues change
them concurrently.
]]
--- @import each_in_state, each_ready, queue_token from tasks/lib/count_queue
--- @import task_bytes from tasks/lib/make_ready

local PAGE = 200
local queue = ARG.queue
local where = ARG.where
local from = ARG.from
local amount = 0
local bytes = 0
local repeatable = {}
local next_page = ''

local function count_task(id, size, may_repeat, its_queue)
  if may_repeat then
    local at = #repeatable
    repeatable[at + 1] = its_queue or queue
    repeatable[at + 2] = id
    repeatable[at + 3] = size
  else
    amount = amount + 1
    bytes = bytes + size
  end
end

if where == 'line' then
  local last = -1 - tonumber(from)
  local entries =
    redis.call('LRANGE', KEYS[1] .. 'ready:' .. queue .. ':' .. ARG.list, last - PAGE + 1, last)
  each_ready(entries, count_task)
  if #entries == PAGE then next_page = string.format('%.0f', from + PAGE) end
elseif where ~= 'token' then
  local key = where == 'park' and 'limit-waiting:' .. ARG.list or where
  local page = redis.call('ZSCAN', KEYS[1] .. key, from, 'COUNT', PAGE)
  local members = {}
  for i = 1, #page[2], 2 do
    members[#members + 1] = page[2][i]
  end
  local STATE_IN = { park = STATE.READY, due = STATE.SCHEDULED, lease = STATE.RUNNING }
  each_in_state(members, STATE_IN[where], function(task)
    count_task(task.id, task_bytes(task), true, task.queue)
  end)
  if page[1] ~= '0' then next_page = page[1] end
end
return { queue_token(queue), next_page, amount, bytes, repeatable }
