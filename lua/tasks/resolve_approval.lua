--[[
tasks/resolve_approval: approves or rejects a task that waits for an approval.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  id        the ID of a task whose handler waits for approval, or of a flow's approval node
ARGV[2]  decision  "approve" or "reject"
ARGV[3]  key       which of a handler's approvals is meant: "<key>" or "<key>#<occurrence>"; "" for
                   the first pending approval
ARGV[4]  by        who made the decision
ARGV[5]  note      a comment, or "" for none
ARGV[6]  value     the JSON value that the wait returns if it is approved
ARGV[7]  nonce     a unique ID for this call, which must stay the same in a retry
ARGV[8]  request   the ID of the approval request that the person saw, so that the decision cannot
                   apply to a newer request. "" is accepted only while `key` means the same request
                   as it did the first time, since the call may be a repeat

Returns  {"ok"}                 the decision was stored. A handler resumes, and a flow node ends
         {"other", key}         the task waits for a different approval: nothing was changed
         {"several"}            several alternatives of one ctx.wait_first match; pass `key`
         {"later", key}         `request` is needed for this approval: nothing was changed
         {"state", state, last} the task does not wait for an approval: nothing was changed. `last`
                                is its last decision, such as "rejected by ann", or ""
         {"missing"}            there is no such task
         {"foreign"}            the task's record was not written by coordq
]]
--- @import add_event from lib/event
--- @import end_task, flush_changes from tasks/lib/finalize_task
--- @import node_request from tasks/lib/node_request
--- @import load_record from tasks/lib/record
--- @import tasks/lib/suspend as waits
--- @import open_conditions from tasks/lib/wait_conditions

local KEPT_MS = 86400000
local who_and_why = '"by":' .. cjson.encode(ARG.by) .. ',"note":' .. cjson.encode(ARG.note)
local approved = ARG.decision == 'approve'

-- Ends a flow's approval node. It succeeds with ARG.value if approved, and fails if rejected.
local function end_node(task)
  waits.remove(task)
  if approved then return end_task(task, STATE.SUCCEEDED, ARG.value, '') end
  local message = ARG.by .. ' rejected it' .. (ARG.note ~= '' and ': ' .. ARG.note or '')
  local FAILURE = '{"type":"ApprovalRejected","message":%s,"reason":"rejected",%s}'
  local failure = string.format(FAILURE, cjson.encode(message), who_and_why)
  end_task(task, STATE.FAILED, failure, 'rejected')
end

local function log_decision(task)
  local text = ARG.by .. (ARG.note ~= '' and ': ' .. ARG.note or '')
  add_event(task.id, approved and 'approved' or 'rejected', task, (string.gsub(text, '%c', ' ')))
  local key = KEYS[1] .. 'log:' .. task.id
  redis.pcall('RPUSH', key, (approved and 'approved by ' or 'rejected by ') .. text)
  redis.pcall('PEXPIRE', key, KEPT_MS)
end

-- Returns a text such as "rejected by ann" from the end of the task's log, or "".
local function last_decision(task)
  local lines = redis.pcall('LRANGE', KEYS[1] .. 'log:' .. task.id, -100, -1)
  for at = #lines, 1, -1 do
    local line = lines[at]
    local decision = string.match(line, '^approved by [^:]*')
      or string.match(line, '^rejected by [^:]*')
    if decision then return string.sub(decision, 1, 200) end
  end
  return ''
end

-- Returns nil if the pending approval `wait` matches the caller's `key` and `request`. Otherwise
-- returns that approval's key, for the "other" reply.
local function key_if_not_meant(task, wait)
  local occurrence = type(wait.occurrence) == 'number' and wait.occurrence or 1
  local numbered = wait.key .. '#' .. string.format('%.0f', occurrence)
  local is_other_key = ARG.key ~= '' and ARG.key ~= wait.key and ARG.key ~= numbered
  local request = wait.is_node and node_request(task) or wait.request
  local is_other_request = ARG.request ~= '' and ARG.request ~= request
  if not is_other_key and not is_other_request then return nil end
  return occurrence > 1 and numbered or wait.key
end

-- Returns whether the caller names no request, although its `key` has meant another one before.
local function may_mean_earlier_request(task, wait, approval)
  if ARG.request ~= '' or wait.is_node then return false end
  return waits.note_requests(task, wait)[ARG.key] ~= approval.request
end

-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', KEYS[1] .. 'lease')
local nonce_key = KEYS[1] .. 'answer-nonce:approval:' .. ARG.id .. ':' .. ARG.nonce
if redis.call('EXISTS', nonce_key) == 1 then return { 'ok' } end
local task = load_record(ARG.id)
if not task then
  return { redis.call('EXISTS', KEYS[1] .. 't:' .. ARG.id) == 1 and 'foreign' or 'missing' }
end
local wait = waits.get(task)
local pending = open_conditions(task, wait, 'approval')
if #pending == 0 then return { 'state', task.state, last_decision(task) } end
local meant = {}
for _, approval in ipairs(pending) do
  if not key_if_not_meant(task, approval) then meant[#meant + 1] = approval end
end
if #meant == 0 then return { 'other', key_if_not_meant(task, pending[1]) } end
if meant[2] and meant[2].id == meant[1].id then return { 'several' } end
if may_mean_earlier_request(task, wait, meant[1]) then return { 'later', meant[1].key } end
redis.call('SET', nonce_key, '1', 'PX', REPEAT.WINDOW_MS)
log_decision(task)
if wait.is_node then
  end_node(task)
else
  local decision = approved and '"value":' .. ARG.value or '"error":"rejected"'
  waits.answer(task, wait, meant[1], '{' .. decision .. ',' .. who_and_why .. '}')
end
flush_changes()
return { 'ok' }
