--[[
tasks/list_approvals: returns a page of the tasks that wait for an approval, ordered by id.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  first     the lowest task ID, in ZRANGEBYLEX syntax: "-" for no bound, "[<id>" to start at
                   an ID, or "(<id>" to start after it
ARGV[2]  last      the highest task ID as "[<id>", or "+" for no bound

Returns  {after, row, ...}, with a row {id, spec, since_ms, until_ms, wait, request} for each task
         after     the id after which the next page begins; "" on the last page
         spec      the task's queue, name and options; see tasks/lib/record
         until_ms  when the wait times out; 0 means never
         wait      the wait as JSON; see tasks/lib/suspend. For a flow node, this is the node's
                   arguments instead
         request   the approval request's ID for a flow node. It is "" for a handler, whose request
                   ID is inside `wait`

ZSET approvals has these tasks, all with score 0. A page ends after 100 of them, or when it has 256
KiB.
]]
--- @import node_request from tasks/lib/node_request
--- @import args_end, has_ended, load_record, option from tasks/lib/record

local TASKS_MAX = 100
local reply = { '' }
local bytes = 0
local ids =
  redis.call('ZRANGEBYLEX', KEYS[1] .. 'approvals', ARG.first, ARG.last, 'LIMIT', 0, TASKS_MAX)

for at, id in ipairs(ids) do
  local task = load_record(id)
  -- List the task even if it is not suspended. An approval can stay open while another branch of
  -- the handler runs; see tasks/lib/wait_conditions.
  if task and not has_ended(task) then
    local wait = redis.pcall('HGET', KEYS[1] .. 'checkpoint:' .. id, 'wait')
    local request = '' -- For a handler, the request ID is part of the `wait` JSON.
    if option(task, OPTION.WAITS_FOR) then
      request = node_request(task)
      wait = redis.call('MGET', KEYS[1] .. 'p:' .. id)[1]
        or string.sub(task.text, task.args_start, args_end(task))
    end
    wait = type(wait) == 'string' and wait or ''
    local until_ms = redis.call('ZSCORE', KEYS[1] .. 'due', DUE.WAIT_TIMEOUT .. id) or 0
    local spec = task.queue .. ' ' .. task.name .. task.options
    reply[#reply + 1] = { id, spec, tonumber(task.since), tonumber(until_ms), wait, request }
    bytes = bytes + #wait + #task.text
  end
  if at == TASKS_MAX or bytes >= LENGTH.PAGE then
    reply[1] = id
    break
  end
end
return reply
