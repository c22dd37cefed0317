--[[
shard/apply_messages: applies messages from another shard, each once.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  source    the other shard
ARGV[2...]         messages, as shard/read_outbox returned them there

Returns  {applied, {problem, ...}}
         applied   the number of the last of these messages
         problem   text about a message that failed; it is skipped
]]
--- @include lib/clock
--- @include lib/record
--- @include lib/event
--- @include lib/queue
--- @include lib/ready_lists
--- @include lib/make_ready
--- @include lib/finalize_task
--- @include lib/promote
local handlers = {}

function handlers.cancel(id, reason)
  local task = load_record(id)
  if task and not string.find('sfc', task.state, 1, true) then cancel_task(task, reason) end
end

handlers['give-way'] = function(id, slot)
  local task = load_record(id)
  if not task or task.state ~= 'q' then
    return handlers.cancel(id, 'limit ' .. slot .. ' gave its slot to another task')
  end
  remove_from_backlog(task)
  end_task(task, 'c', reason_json('gave-way', 'limit ' .. slot .. ' had no slot for it'), 'gave-way')
end

local function apply(text)
  local message = cjson.decode(text)
  local kind = message[2]
  local handler = handlers[kind] or get_limits().shared().handlers[kind]
  handler(unpack(message, 3))
  propagate_completions()
end

local numbers, problems, number = KEYS[1] .. 'outbox-numbers', {}, '0'
-- first, as Redis allows it at maxmemory: work that was accepted goes on when Redis is full
redis.call('PERSIST', numbers)
local last = tonumber(redis.call('HGET', numbers, ARGV[1]) or 0) or 0
for at = 2, #ARGV do
  number = string.match(ARGV[at], '%d+')
  if tonumber(number) > last then
    local fine, problem = pcall(apply, ARGV[at])
    if not fine then
      problem = type(problem) == 'table' and problem.err or tostring(problem)
      problems[#problems + 1] = string.sub(ARGV[at], 1, 200) .. ': ' .. problem
    end
  end
end
if tonumber(number) > last then redis.call('HSET', numbers, ARGV[1], number) end
flush_changes()
return { number, problems }
