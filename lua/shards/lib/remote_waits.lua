--[[
shards/lib/remote_waits: lets a task wait for a task of another shard, by entries of shards/lib/outbox.

HASH remote-waits:<child> has the edge (flows/lib/edge_rules) from each such parent. The parent's shard gets an edge
"<child>a<w or i>@<parent>", which sends the entry `ended` when it fires; that fires the real edge, once. The due
member o<child> asks again now and then, in case a failover has lost something.

Cycles are found by edge chasing: the entry `probe` follows those that wait for a task from shard to shard.
STRING probed:<search><id> says that a search has been at a task.

tasks/lib/suspend includes this, and makes it on first use. shards/apply_outbox handles the entries.
]]
local function watch(child, parent, edge, again)
  send_to_shard(
    parent,
    'watch',
    parent,
    child,
    string.sub(edge, 24, 24) == 'w' and 'w' or 'i',
    again or ''
  )
end

local function ask_again_later(child)
  local ASK_AGAIN_MS = 30000
  redis.call(
    'ZADD',
    KEYS[1] .. 'due',
    string.format('%.0f', now + ASK_AGAIN_MS),
    DUE.REMOTE_WAIT .. child
  )
end

function waits.add_remote(parent, edge)
  local child = string.sub(edge, 1, 22)
  redis.call('HSET', KEYS[1] .. 'remote-waits:' .. child, parent, edge)
  watch(child, parent, edge)
  ask_again_later(child)
end

-- Removes an edge and returns it; false when there is none.
function waits.take_remote(parent, child)
  local key = KEYS[1] .. 'remote-waits:' .. child
  local edge = redis.call('HGET', key, parent)
  redis.call('HDEL', key, parent)
  if redis.call('EXISTS', key) == 0 then
    redis.call('ZREM', KEYS[1] .. 'due', DUE.REMOTE_WAIT .. child)
  end
  return edge
end

-- The due member o<child> was reached. task: its record, if there is one.
function waits.check_remote(child, task)
  local PAGE, key = 5, KEYS[1] .. 'remote-waits:' .. child
  if not task or task.state ~= STATE.WAITING and task.state ~= STATE.SUSPENDED then
    return redis.call('UNLINK', key)
  end
  local some = redis.call('HRANDFIELD', key, PAGE) or {}
  for _, parent in ipairs(some) do
    watch(child, parent, redis.call('HGET', key, parent), '1')
  end
  if #some > 0 then ask_again_later(child) end
end

-- Returns an `on_remote` for find_path that goes on with a search. behind: the ids that it has passed, each after a
-- space; the last is where it began.
function waits.probe_sender(behind, search)
  return function(child, path)
    search = search or string.format('%.0f', now_us)
    if not child then return begin_long_search(path[1], behind, search) end
    send_to_shard(child, 'probe', child, table.concat(path, ' ') .. behind, search)
  end
end

waits.continue_long_search = continue_long_search
