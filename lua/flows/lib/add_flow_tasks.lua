--[[
flows/lib/add_flow_tasks: parses and stores the tasks of a flow, which start out as waiting.

flows/stage_page and flows/add_tasks take lists, each of which begins with the number of its items:

  nodes            the new tasks. Each consists of its ID, flags, spec line and JSON arguments.
  pending parents  what each child waits for. An item consists of the child's ID, its number of
                   edges, how many must be met (`want`), whether it may start before all parents
                   have ended (`early`), and a list of conditions. `early` is an EARLY_START, except
                   that CANCEL_REST is sent as the concatenated parent IDs
  edge lists       a parent's ID, followed by the list of edges to store in LIST children:<parent>

flows/lib/edge_rules explains these fields. A child with one plain edge needs no counters. A
new parent has up to eight edges in its OPTION.EDGES, and an edge list if there are more.

coordq/work/flows/encoding.py builds these lists, and must use the same order.
]]
--- @import now from lib/clock
--- @import add_event from lib/event
--- @import admit, begin_admission, prepare_candidate, reject_or_wait from tasks/lib/admission
--- @import room_in from tasks/lib/admission
--- @import change_counter from tasks/lib/queue

-- Returns an iterator over `arguments` that starts at the index `first`.
local function argument_reader(arguments, first)
  local at = first - 1
  return function()
    at = at + 1
    return arguments[at]
  end
end

-- Reads a list whose items have the given fields. Without fields, each item is a single argument.
local function read_list(next_argument, fields)
  local items = {}
  for i = 1, tonumber(next_argument()) do
    if fields then
      local item = {}
      for at = 1, #fields do
        item[fields[at]] = next_argument()
      end
      items[i] = item
    else
      items[i] = next_argument()
    end
  end
  return items
end

local function read_nodes(next_argument)
  return read_list(next_argument, { 'id', 'flags', 'spec', 'args' })
end

-- Returns a task's size in bytes, computed as the client does when it checks for queue room.
local function size_of_node(node)
  local OF_PARENTS = ' [' .. OPTION.DEPENDS_ON .. OPTION.DELAY_AFTER_PARENTS .. ']=%S*'
  local spec = string.gsub(node.spec, OF_PARENTS, '')
  return #spec + 1 + #node.args
end

-- Checks whether the queues accept new tasks, see tasks/lib/admission. Returns nil if they do, or
-- the reply for the first rejected task. `mode` is the on_full argument of tasks/enqueue, and is
-- "force" for flow nodes.
local function admit_nodes(nodes, mode)
  begin_admission(mode)
  local candidate = { unique = '', mode = '' }
  for _, node in ipairs(nodes) do
    candidate.stored_spec = node.spec
    candidate.queue = string.match(node.spec, '^[^ ]+')
    prepare_candidate(candidate)
    local status = admit(candidate, node.id, room_in(candidate.queue) and size_of_node(node))
    if status == ENQUEUED.NO_ROOM then
      return reject_or_wait(candidate.queue) or { 'ok', status }
    end
    -- Reject a task that has an ordered limit. While waiting for its parents, the task would block
    -- all later tasks with the same key, which may include those parents.
    if status then return redis.error_reply('CANNOTORDER ' .. string.sub(status, 2)) end
  end
  return nil
end

-- Stores nodes as waiting tasks. Returns false, and writes nothing, if one of the IDs is taken.
local function write_nodes(nodes)
  if #nodes == 0 then return true end
  local records, due, queues = {}, {}, {}
  for _, node in ipairs(nodes) do
    local body = node.args
    if #body > LENGTH.INLINE_MAX then
      records[#records + 1] = KEYS[1] .. 'p:' .. node.id
      records[#records + 1] = body
      body = '@'
    end
    -- The status is the first line of a task record; see tasks/lib/record.
    local status = STATE.WAITING .. '1'
    if node.reply_to or node.flags ~= FLAG.NONE then
      status = status .. ' 0 0 0 0 - ' .. (node.reply_to or '-') .. ' ' .. node.flags
    end
    records[#records + 1] = KEYS[1] .. 't:' .. node.id
    records[#records + 1] = status .. '\n' .. node.spec .. '\n' .. body
    local total_ms = string.match(node.spec, ' ' .. OPTION.TOTAL_TIMEOUT .. '=(%d+)')
    if total_ms then
      due[#due + 1] = string.format('%d', now + total_ms)
      due[#due + 1] = DUE.TOTAL_TIMEOUT .. node.id
    end
  end
  if redis.call('MSETNX', unpack(records)) == 0 then return false end
  if #due > 0 then redis.call('ZADD', KEYS[1] .. 'due', unpack(due)) end
  for _, node in ipairs(nodes) do
    local queue, name = string.match(node.spec, '^([^ ]+) ([^ ]+)')
    queues[queue] = true
    change_counter(queue, 'waiting', 1)
    change_counter(queue, 'waiting_bytes', #node.spec + 1 + #node.args)
    add_event(node.id, 'waiting', { version = 1, fence = '0', queue = queue, name = name })
  end
  for queue in pairs(queues) do
    redis.pcall('SADD', KEYS[1] .. 'queues', queue)
  end
  return true
end

-- Appends concatenated task IDs to a flow's `callbacks` field.
local function add_callbacks(flow_key, ids)
  if ids == '' then return end
  local earlier_ids = redis.call('HGET', flow_key, 'callbacks') or ''
  redis.call('HSET', flow_key, 'callbacks', earlier_ids .. ids)
end

local function is_callback(node)
  local kind = string.match(node.spec, ' ' .. OPTION.CALLBACK .. '=(.)')
  return kind == CALLBACK.ON_SUCCESS or kind == CALLBACK.ON_FAILURE
end

local function callbacks_among(nodes)
  local ids = {}
  for _, node in ipairs(nodes) do
    if is_callback(node) then ids[#ids + 1] = node.id end
  end
  return table.concat(ids)
end

local function read_pending_parents(next_argument)
  local all_pending = {}
  for i = 1, tonumber(next_argument()) do
    local pending = {}
    pending.child = next_argument()
    pending.of = next_argument()
    pending.want = next_argument()
    pending.early = next_argument()
    pending.conditions = read_list(next_argument)
    all_pending[i] = pending
  end
  return all_pending
end

local function write_pending_parents(pending)
  local key = KEYS[1] .. 'pending-parents:' .. pending.child
  redis.call('HSET', key, 'of', pending.of, 'left', pending.of)
  if pending.want ~= '0' then redis.call('HSET', key, 'want', pending.want) end
  if pending.early == EARLY_START.KEEP_REST then
    redis.call('HSET', key, 'early', EARLY_START.KEEP_REST)
  elseif pending.early ~= EARLY_START.NEVER then
    redis.call('HSET', key, 'early', EARLY_START.CANCEL_REST, 'rivals', pending.early)
  end
  for i, condition in ipairs(pending.conditions) do
    redis.call('HSET', key, PENDING_FIELD.CONDITION .. i, condition)
  end
end

-- Returns the key of the LIST that holds the edges from an existing task to staged tasks, until
-- flows/add_tasks adds the staged tasks to the flow.
local function staged_edges_key(staged, parent)
  return KEYS[1] .. 'staged-edges:' .. staged .. ':' .. parent
end

-- Appends encoded edges to a LIST. Returns the list's previous length.
local function push_edges(key, texts)
  local UNPACK_MAX = 2000
  local length = 0
  for first = 1, #texts, UNPACK_MAX do
    length =
      redis.call('RPUSH', key, unpack(texts, first, math.min(first + UNPACK_MAX - 1, #texts)))
  end
  return length - #texts
end

return {
  argument_reader = argument_reader,
  read_list = read_list,
  read_nodes = read_nodes,
  admit_nodes = admit_nodes,
  write_nodes = write_nodes,
  add_callbacks = add_callbacks,
  is_callback = is_callback,
  callbacks_among = callbacks_among,
  read_pending_parents = read_pending_parents,
  write_pending_parents = write_pending_parents,
  staged_edges_key = staged_edges_key,
  push_edges = push_edges,
}
