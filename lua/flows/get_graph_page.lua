--[[
flows/get_graph_page: returns a page of a flow's graph, with the states of its tasks.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  flow      the flow ID
ARGV[2]  page      the page number, starting at 0

Returns  {pages, graph, status, spec, outcome, ...}
         pages     the total number of pages, or 0 if there is no such flow
         graph     the page's nodes and edges, as the JSON that was passed to flows/stage_page
         status    the first line of a task's record, which contains its state
         spec      the second line of the record, which contains its queue, name and options
         outcome   the task's stored error, or "" if it has none or has succeeded
         If the page does not exist, the reply is just {pages}.

status, spec and outcome are repeated for each task on the page, in order. All three are "" if the
task's record is gone. They are left out if the graph is not valid JSON.
]]
--- @import args_end, parse_record from tasks/lib/record

local key = KEYS[1] .. 'flow:' .. ARG.flow .. ':graph'
local reply = { redis.call('LLEN', key) }
local graph = redis.call('LINDEX', key, ARG.page)
-- A large batch of tasks that was added to the running flow has its graph in a separate key (see
-- flows/stage_page). This list then holds only a reference, "@<staged ID><page>".
local staged, page = string.match(graph or '', '^@(' .. string.rep('.', LENGTH.ID) .. ')(%d+)$')
if staged then
  graph = redis.call('LINDEX', KEYS[1] .. 'flow:' .. staged .. ':graph', page) or ''
end
if not graph then return reply end
reply[2] = graph
local keys = {}
local readable = pcall(function()
  -- Decode only the nodes. The edges are not needed here, and can be far more numerous.
  local edges_at = string.find(graph, ',"edges":', 1, true)
  for i, node in ipairs(cjson.decode(string.sub(graph, 1, edges_at - 1) .. '}').nodes) do
    keys[i] = KEYS[1] .. 't:' .. node[1]
  end
end)
if not readable then return reply end
for _, text in ipairs(#keys > 0 and redis.call('MGET', unpack(keys)) or {}) do
  local status, spec, outcome = '', '', ''
  if text then
    status, spec = string.match(text, '^([^\n]*)\n?([^\n]*)')
    local task = parse_record(text)
    if task and task.state ~= STATE.SUCCEEDED then
      outcome = string.sub(text, args_end(task) + 2)
    end
  end
  reply[#reply + 1] = status
  reply[#reply + 1] = spec
  reply[#reply + 1] = outcome
end
return reply
