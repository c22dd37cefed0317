--[[
flows/lib/add_flow_tasks: writes tasks as steps of a flow, with what they wait for.

Shared by flows/stage_page and flows/add_tasks, whose headers refer to this for the form of steps and edges:

  amount, then steps, each: id, flags ("-" or letters of flows/lib/propagate_completion), spec, args (a JSON object)
  amount, then pending parents, each: child, all edges, want, early, how many conditions, condition, ...
    early: 1 or 0; or the ids, in a row, of those that are cancelled when the child starts without them
  amount, then lists, each: parent, how many edges, edge, ...   for LIST children:<parent>, see flows/lib/edge_rules

A child with one plain edge has no pending parents. A parent that is one of these steps has up to eight edges in its
spec (option e), and more than that here, with the flag m.
]]
--- @include tasks/lib/routes
--- @include lib/sizes
-- Reads steps from ARGV[at]; returns them and the position after them.
local function read_steps(at)
  local steps, amount = {}, tonumber(ARGV[at])
  for i = 1, amount do
    local first = at + 4 * (i - 1)
    steps[i] = {
      id = ARGV[first + 1],
      flags = ARGV[first + 2],
      spec = ARGV[first + 3],
      args = ARGV[first + 4],
    }
  end
  return steps, at + 1 + 4 * amount
end

-- Returns false, and writes nothing, when a task with one of their ids exists.
local function write_steps(steps)
  if #steps == 0 then return true end
  local records, due, queues = {}, {}, {}
  for _, step in ipairs(steps) do
    local body = step.args
    if #body > INLINE_MAX then
      records[#records + 1], records[#records + 2] = KEYS[1] .. 'p:' .. step.id, body
      body = '@'
    end
    local plain = step.flags == FLAG.NONE and not step.mailbox
    local status = plain and 'w1' or 'w1 0 0 0 0 - ' .. (step.mailbox or '-') .. ' ' .. step.flags
    records[#records + 1] = KEYS[1] .. 't:' .. step.id
    records[#records + 1] = status .. '\n' .. step.spec .. '\n' .. body
    local total_ms = string.match(step.spec, ' d=(%d+)')
    if total_ms then
      due[#due + 1] = string.format('%.0f', now + total_ms)
      due[#due + 1] = 'y' .. step.id
    end
  end
  if redis.call('MSETNX', unpack(records)) == 0 then return false end
  if #due > 0 then redis.call('ZADD', KEYS[1] .. 'due', unpack(due)) end
  for _, step in ipairs(steps) do
    local queue, name = string.match(step.spec, '^([^ ]+) ([^ ]+)')
    local requirement = string.match(step.spec, ' r=([^ ]+)')
    if requirement then register_route(queue, name .. '@' .. requirement) end
    queues[queue] = true
    change_counter(queue, 'waiting', 1)
    add_event(step.id, 'waiting', { version = 1, fence = '0', queue = queue, name = name })
  end
  for queue in pairs(queues) do
    redis.pcall('SADD', KEYS[1] .. 'queues', queue)
  end
  return true
end

-- ids: in a row, or "".
local function add_callbacks(flow_key, ids)
  if ids == '' then return end
  redis.call(
    'HSET',
    flow_key,
    'callbacks',
    (redis.call('HGET', flow_key, 'callbacks') or '') .. ids
  )
end

local function callbacks_among(steps)
  local ids = {}
  for _, step in ipairs(steps) do
    if string.find(step.spec, ' E=[sf]') then ids[#ids + 1] = step.id end
  end
  return table.concat(ids)
end

-- Reads pending parents from ARGV[at]; returns them and the position after them.
local function read_pending_parents(at)
  local all_pending, amount = {}, tonumber(ARGV[at])
  at = at + 1
  for i = 1, amount do
    local conditions = tonumber(ARGV[at + 4])
    all_pending[i] = {
      child = ARGV[at],
      of = ARGV[at + 1],
      want = ARGV[at + 2],
      early = ARGV[at + 3],
      first = at + 5,
      conditions = conditions,
    }
    at = at + 5 + conditions
  end
  return all_pending, at
end

local function write_pending_parents(pending)
  local fields = { 'of', pending.of, 'left', pending.of }
  if pending.want ~= '0' then
    fields[#fields + 1], fields[#fields + 2] = 'want', pending.want
  end
  if pending.early == '1' then
    fields[#fields + 1], fields[#fields + 2] = 'early', '1'
  elseif pending.early ~= '0' then
    for _, word in ipairs({ 'early', '2', 'rivals', pending.early }) do
      fields[#fields + 1] = word
    end
  end
  redis.call('HSET', KEYS[1] .. 'pending-parents:' .. pending.child, unpack(fields))
  for i = 1, pending.conditions do
    redis.call(
      'HSET',
      KEYS[1] .. 'pending-parents:' .. pending.child,
      'c' .. i,
      ARGV[pending.first + i - 1]
    )
  end
end

-- Reads lists of edges from ARGV[at].
local function read_edge_lists(at)
  local lists, amount = {}, tonumber(ARGV[at])
  at = at + 1
  for i = 1, amount do
    local size = tonumber(ARGV[at + 1])
    lists[i] = { parent = ARGV[at], first = at + 2, last = at + 1 + size }
    at = at + 2 + size
  end
  return lists
end

-- Edges into tasks that exist already, "<...>?", are completed by whether these wait for all of theirs.
local function complete_edges(list)
  local early = {}
  for at = list.first, list.last do
    local text, child = string.match(ARGV[at], '^((.*)..0)%?$')
    if text and early[child] == nil then
      early[child] = redis.call('HEXISTS', KEYS[1] .. 'pending-parents:' .. child, 'early') == 1
          and '!'
        or ''
    end
    if text then ARGV[at] = text .. early[child] end
  end
end

-- Edges from a task of a running flow to staged steps wait in this LIST until flows/add_tasks adds the steps.
local function staged_edges_key(staged, parent)
  return KEYS[1] .. 'staged-edges:' .. staged .. ':' .. parent
end

local function write_edge_list(list, key)
  for first = list.first, list.last, 2000 do
    redis.call('RPUSH', key, unpack(ARGV, first, math.min(first + 1999, list.last)))
  end
end
