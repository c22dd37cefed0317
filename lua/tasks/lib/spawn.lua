--[[
tasks/lib/spawn: makes the child of a running task once, however often its handler asks for it.

Shared by tasks/spawn and flows/add_tasks. A request is "<id>|<fence> <child> <mode> <digest> <key>": the parent's claim,
the child's id, a (attached) or d (detached), and a digest of the child's name and arguments. A "!" after the mode says
that another task with the child's unique key is an error, and does not count as the child.

HASH spawned:<parent> has the field k:<key>, "<digest> <id>", for each child. It lives as long as the parent's
record, whatever becomes of the children: see tasks/lib/retention. A child needs the tasks whose budgets it counts against
(option N), so these stay for as long as it can run.

A child whose unique key belongs to another shard takes the same call twice. On the parent's shard it checks the claim,
notes the child, sends the entry `spawning` and returns {"elsewhere"}. On the child's shard it makes the child. There
the field parent of spawned:<parent> stands for the parent: "running", or "cancelled" once that entry has come.
]]
-- Returns the parent of a claim that is held.
local function find_parent(member)
  local id = string.sub(member, 1, 22)
  if not is_on_other_shard(id) then
    return redis.call('ZSCORE', KEYS[1] .. 'lease', member) and load_record(id)
  end
  local state = redis.call('HGET', KEYS[1] .. 'spawned:' .. id, 'parent')
  return state and { id = id, flags = state == 'cancelled' and 'dx' or 'd' }
end

-- Takes away the record of a child that was cancelled with its parent, so that it can be made anew. Returns that record.
local function take_cancelled_child(id)
  local child = load_record(id)
  if
    not child
    or child.state ~= STATE.CANCELLED
    or not has_flag(child, FLAG.CANCELLED_WITH_PARENT)
    or option(child, OPTION.FLOW)
  then
    return
  end
  if redis.call('HEXISTS', KEYS[1] .. 'edge-progress', id) == 1 then return end
  for parent in string.gmatch(option(child, OPTION.DEPENDS_ON) or '', '[^,]+') do
    get_waits().remove_edge(parent, id .. 'sf')
    get_waits().remove_edge(parent, id .. 'sf0')
  end
  redis.call('DEL', KEYS[1] .. 't:' .. id)
  return child
end

-- The new record continues the old one, with its checkpoint and its own children. Without a new one the old one is back.
local function continue_child(old)
  local child = load_record(old.id) or old
  if child ~= old then
    child.version = child.version + old.version
    redis.call('UNLINK', KEYS[1] .. 'o:' .. old.id)
    for letter in string.gmatch(old.flags, '[srdtiwf]') do
      add_flag(child, letter)
    end
  end
  redis.call('SET', KEYS[1] .. 't:' .. old.id, format_record(child))
end

-- create(): makes the child, and returns {"ok"}, {"ok", <status of tasks/enqueue>} or a refusal.
-- Returns that, or {"stale"}, {"cancelled"}, {"different", id}. The caller calls flush_changes().
local function spawn_child(request, create)
  local member, id, mode, strict, digest, name =
    string.match(request, '^(%S+) (%S+) ([ad])(!?) (%S+) (.*)$')
  local parent_id = string.sub(member, 1, 22)
  local parent = find_parent(member)
  if not parent then return { 'stale' } end
  if has_flag(parent, FLAG.CANCEL_REQUESTED) then return { 'cancelled' } end
  local key = KEYS[1] .. 'spawned:' .. parent_id
  local first_digest, first =
    string.match(redis.call('HGET', key, 'k:' .. name) or '', '^(%S+) (%S+)$')
  if first and first_digest ~= digest then return { 'different', first } end
  if has_flag(parent, FLAG.HAS_OUTPUT) then wake_readers(parent_id) end
  if is_on_other_shard(parent_id) then wake_readers(id) end -- they may have looked for it already
  if is_on_other_shard(first or id) then
    if first and first ~= id then return { 'different', first } end
    redis.call('HSET', key, 'k:' .. name, digest .. ' ' .. id)
    get_retention().need(parent, id, mode == 'a')
    send_to_shard(id, 'spawning', parent_id)
    return { 'elsewhere' }
  end
  local old = first == id and take_cancelled_child(id)
  if first and not old then return { 'ok', first == id and '+' or '=' .. first } end
  local success, reply = pcall(create)
  if old then continue_child(old) end
  if not success then error(reply, 0) end
  local holder = reply[1] == 'ok' and string.match(reply[2] or '', '^=(.+)$')
  if reply[1] ~= 'ok' or reply[2] == '-' or holder and strict ~= '' then return reply end
  redis.call('HSET', key, 'k:' .. name, digest .. ' ' .. (holder or id))
  local child = not holder and load_record(id)
  if
    child
    and (child.state == STATE.READY or child.state == STATE.SCHEDULED)
    and child.since == '0'
  then -- its id has the time of its parent
    child.since = now
    redis.call('SET', KEYS[1] .. 't:' .. id, format_record(child))
  end
  for owner in string.gmatch(child and option(child, OPTION.INHERITED_BUDGETS) or '', '[^,]+') do
    get_retention().need(child, owner, false, true)
  end
  -- read again: it has a new flag if the child waits for it
  get_retention().need(load_record(parent_id) or parent, mode == 'a' and (holder or id), not holder)
  return reply
end
