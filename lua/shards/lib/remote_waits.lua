--[[
shards/lib/remote_waits: lets a task wait for a task of another shard, through shards/lib/outbox.

Here the waiting task is called the *child*, and the awaited task the *parent*. An *edge* is the
string that describes their dependency; see flows/lib/edge_rules.

  1. The child's shard stores the edge in HASH remote-waits:<child>, and sends `watch`.
  2. The parent's shard adds a proxy edge to the parent: "<child>a<w or i>@<parent>".
  3. When the parent ends, the proxy edge sends `ended` back.
  4. The child's shard removes the stored edge and applies it, so it takes effect only once.

The timer DUE.REMOTE_WAIT repeats `watch` every 30 seconds, in case a failover has lost an outbox
entry.

To find dependency cycles, the outbox entry `probe` follows the chain of waiting tasks from shard to
shard. STRING probed:<search><id> records that a search has visited a task.

shards/apply_outbox handles the entries.
]]
--- @import now, now_us from lib/clock
--- @import send_to_shard from shards/lib/outbox
--- @import begin_long_search from tasks/lib/cycle

-- Asks the shard of the awaited task `parent` to report when that task ends. `again` is "1" if this
-- repeats an earlier request.
local function watch(child, parent, edge, again)
  local policy = string.sub(edge, LENGTH.ID + 2, LENGTH.ID + 2)
  if policy ~= EDGE_POLICY.RESUME then policy = EDGE_POLICY.IGNORE end
  send_to_shard(parent, 'watch', parent, child, policy, again or '')
end

local function ask_again_later(child)
  local ASK_AGAIN_MS = 30000
  local due_ms = string.format('%.0f', now + ASK_AGAIN_MS)
  redis.call('ZADD', KEYS[1] .. 'due', due_ms, DUE.REMOTE_WAIT .. child)
end

local function add_remote(parent, edge)
  local child = string.sub(edge, 1, LENGTH.ID)
  redis.call('HSET', KEYS[1] .. 'remote-waits:' .. child, parent, edge)
  watch(child, parent, edge)
  ask_again_later(child)
end

-- Removes the stored dependency of `child` on `parent`, a task on another shard. Returns the string
-- that described the dependency (see flows/lib/edge_rules), or false if there was no dependency.
local function take_remote(parent, child)
  local key = KEYS[1] .. 'remote-waits:' .. child
  local edge = redis.call('HGET', key, parent)
  redis.call('HDEL', key, parent)
  if redis.call('EXISTS', key) == 0 then
    redis.call('ZREM', KEYS[1] .. 'due', DUE.REMOTE_WAIT .. child)
  end
  return edge
end

-- Asks other shards again about a few of the tasks that `child` waits for, in case a request or
-- answer was lost. `task` is the record of `child`, or nil.
local function check_remote(child, task)
  local PAGE = 5
  local key = KEYS[1] .. 'remote-waits:' .. child
  if not task or task.state ~= STATE.WAITING and task.state ~= STATE.SUSPENDED then
    return redis.call('UNLINK', key)
  end
  local parents = redis.call('HRANDFIELD', key, PAGE) or {}
  for _, parent in ipairs(parents) do
    watch(child, parent, redis.call('HGET', key, parent), '1')
  end
  if #parents > 0 then ask_again_later(child) end
end

-- Returns an `on_remote` callback for find_path that continues a cycle search on another shard.
-- `behind` lists the visited IDs, each preceded by a space. The search started at the last ID.
local function probe_sender(behind, search)
  return function(child, path)
    search = search or string.format('%.0f', now_us)
    if not child then return begin_long_search(path[1], behind, search) end
    send_to_shard(child, 'probe', child, table.concat(path, ' ') .. behind, search)
  end
end

return {
  add_remote = add_remote,
  take_remote = take_remote,
  check_remote = check_remote,
  probe_sender = probe_sender,
}
