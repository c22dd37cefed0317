--[[
tasks/resolve_approval: approves or rejects a task that waits for an approval.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  id        the task: a handler that waits, or a step of a flow
ARGV[2]  verdict   approve | reject
ARGV[3]  key       which of a handler's approvals is meant: "<key>" or "<key>#<occurrence>"; "" for the one it waits for now
ARGV[4]  by        who decides
ARGV[5]  note      a comment, "" for none
ARGV[6]  value     JSON that goes with an approval
ARGV[7]  nonce     new for every call, the same when a call is repeated after a lost reply
ARGV[8]  request   the request that the person saw, see lib/suspend; "" for the present one

Returns  {"ok"}                 the task continues; a step has ended
         {"other", key}         it waits for another approval: nothing was changed
         {"state", state}       it does not wait for an approval: nothing was changed
         {"missing"}
         {"foreign"}            its record was not written by coordq
]]
--- @include lib/event
--- @include lib/make_ready
--- @include lib/finalize_task
local REMEMBERED_MS = 60000
local KEPT_MS = 86400000
local NAMED = '"by":' .. cjson.encode(ARGV[4]) .. ',"note":' .. cjson.encode(ARGV[5])
local waits = get_waits()
local approved = ARGV[2] == 'approve'

-- A step without a handler succeeds with the value, or fails.
local function end_step(task)
  waits.remove(task)
  if approved then return end_task(task, 's', ARGV[6], '') end
  local message = ARGV[4] .. ' rejected it' .. (ARGV[5] ~= '' and ': ' .. ARGV[5] or '')
  end_task(task, 'f', '{"type":"ApprovalRejected","message":' .. cjson.encode(message)
    .. ',"reason":"rejected",' .. NAMED .. '}', 'rejected')
end

local function log_decision(task)
  local text = ARGV[4] .. (ARGV[5] ~= '' and ': ' .. ARGV[5] or '')
  add_event(task.id, approved and 'approved' or 'rejected', task, (string.gsub(text, '%c', ' ')))
  local key = KEYS[1] .. 'log:' .. task.id
  redis.pcall('RPUSH', key, (approved and 'approved by ' or 'rejected by ') .. text)
  redis.pcall('PEXPIRE', key, KEPT_MS)
end

-- first, as Redis allows it at maxmemory: an approval frees memory
redis.call('PERSIST', KEYS[1] .. 'lease')
local task = load_record(ARGV[1])
if not task then return { redis.call('EXISTS', KEYS[1] .. 't:' .. ARGV[1]) == 1 and 'foreign' or 'missing' } end
local wait = task.state == 'p' and waits.get(task)
local nonce_key = KEYS[1] .. 'answer-nonce:approval:' .. task.id .. ':' .. ARGV[7]
if redis.call('EXISTS', nonce_key) == 1 then return { 'ok' } end
if not wait or wait.kind ~= 'approval' then return { 'state', task.state } end
local occurrence = type(wait.occurrence) == 'number' and wait.occurrence or 1
local numbered = wait.key .. '#' .. string.format('%.0f', occurrence)
if ARGV[3] ~= '' and ARGV[3] ~= wait.key and ARGV[3] ~= numbered
  or ARGV[8] ~= '' and ARGV[8] ~= (wait.request or task.id) then
  return { 'other', occurrence > 1 and numbered or wait.key }
end
redis.call('SET', nonce_key, '1', 'PX', REMEMBERED_MS)
log_decision(task)
if wait.is_step then
  end_step(task)
else
  waits.resume(task, wait, '{' .. (approved and '"value":' .. ARGV[6] or '"error":"rejected"') .. ',' .. NAMED .. '}')
end
flush_changes()
return { 'ok' }
