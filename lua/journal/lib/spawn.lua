--[[
journal/lib/spawn: creates a running task's child exactly once, even across replays.

Shared by tasks/spawn, tasks/spawn_many and flows/add_tasks. A request is a string of four lines:

  1. "<id>|<fence> <child ID> <SPAWN_MODE> <digest>". The first field is the parent's claim. The
     digest covers the child's name and arguments.
  2. The label by which lost and repeated writes are detected; see journal/lib/writes.
  3. The header of the spawn's journal entry. It is empty if the caller appends the entry itself.
  4. The key that identifies this child among the parent's children.

If another task holds the child's unique key, that task normally counts as the child. A "!" after
the SPAWN_MODE makes this an error instead.

HASH spawned:<parent> lives as long as the parent's record; see tasks/lib/retention. Its fields
include:

  k:<key>       "<digest> <child ID>", for each child
  rewound       set after a rewind. The journal then tells which children were dropped
  outside_flow  set if the parent is a flow node with children outside its flow, such as plan items

If a child's unique key belongs to another shard, the worker makes the same call twice:

  1. On the parent's shard, the script checks the claim, records the child and returns
     {"elsewhere"}. It sends `spawning` to the child's shard; see shards/lib/outbox.
  2. On the child's shard, the script creates the child. That shard lacks the parent's record, so
     it reads the field `parent` of its own spawned:<parent>. The value is "running", or
     "cancelled" once `cancel-child` has arrived.
]]
--- @import now from lib/clock
--- @import append_entries from journal/lib/entries
--- @import note_requeue from journal/lib/requeue
--- @import count_write, read_write from journal/lib/writes
--- @import is_on_other_shard, send_to_shard from shards/lib/outbox
--- @import has_checkpoint, save_checkpoint from tasks/lib/checkpoints
--- @import add_need, keep_budget_owners, write_flag from tasks/lib/needs
--- @import wake_readers from tasks/lib/output_readers
--- @import add_flag, format_record, has_flag, load_record, option from tasks/lib/record
--- @import save_record from tasks/lib/record
--- @import remove_edge from tasks/lib/remove_edge

-- Returns the task that is spawning a child, given its claim ("id|fence"). Returns a false value if
-- the claim was lost.
local function find_parent(member)
  local id = string.sub(member, 1, LENGTH.ID)
  if not is_on_other_shard(id) then
    return redis.call('ZSCORE', KEYS[1] .. 'lease', member) and load_record(id)
  end
  local state = redis.call('HGET', KEYS[1] .. 'spawned:' .. id, 'parent')
  if not state then return nil end
  -- The parent's record is on another shard, so use a stub, which must never be stored. Preset
  -- FLAG.NEEDS_OTHERS, because tasks/lib/needs would otherwise add that flag and store the stub.
  local parent = { id = id, flags = FLAG.NEEDS_OTHERS, is_remote = true }
  if state == 'cancelled' then add_flag(parent, FLAG.CANCEL_REQUESTED) end
  return parent
end

-- Deletes and returns the record of a child that was cancelled with its parent, so that the child
-- can be created again.
local function take_cancelled_child(id)
  local child = load_record(id)
  if not child or child.state ~= STATE.CANCELLED then return end
  if not has_flag(child, FLAG.CANCELLED_WITH_PARENT) or option(child, OPTION.FLOW) then return end
  if redis.call('HEXISTS', KEYS[1] .. 'edge-progress', id) == 1 then return end
  for parent in string.gmatch(option(child, OPTION.DEPENDS_ON) or '', '[^,]+') do
    remove_edge(parent, id .. EDGE_ON.SUCCESS .. EDGE_POLICY.FAIL)
    remove_edge(parent, id .. EDGE_ON.SUCCESS .. EDGE_POLICY.FAIL .. '0')
  end
  redis.call('DEL', KEYS[1] .. 't:' .. id)
  return child
end

-- Finishes recreating a cancelled child task, whose previous record is `old`. The new record takes
-- over the checkpoint, journal and children. If no new record was created, `old` is restored.
local function continue_child(old)
  local child = load_record(old.id) or old
  if child ~= old then
    child.version = child.version + old.version
    redis.call('UNLINK', KEYS[1] .. 'o:' .. old.id)
    local KEPT_FLAGS = '['
      .. FLAG.HAS_CHECKPOINT
      .. FLAG.NEEDED_BY_OTHERS
      .. FLAG.NEEDS_OTHERS
      .. FLAG.HAS_REMOTE_KEYS
      .. FLAG.HAS_JOURNAL
      .. FLAG.REPORTED_SPENDING
      .. FLAG.HAS_BUDGET
      .. FLAG.HAS_OUTPUT
      .. ']'
    for letter in string.gmatch(old.flags, KEPT_FLAGS) do
      add_flag(child, letter)
    end
    note_requeue(child)
  end
  redis.call('SET', KEYS[1] .. 't:' .. old.id, format_record(child))
end

-- Parses a spawn request into a table. The header of this file describes the format.
local function read_spawn_request(text)
  local member, id, mode, strict, digest, label, header, key =
    string.match(text, '^(%S+) (%S+) (%l)(!?) (%S+)\n([^\n]*)\n([^\n]*)\n(.*)$')
  return {
    member = member,
    id = id,
    is_attached = mode == SPAWN_MODE.ATTACHED,
    rejects_duplicate = strict == '!',
    digest = digest,
    label = label,
    header = header,
    key = key,
    hash = KEYS[1] .. 'spawned:' .. string.sub(member, 1, LENGTH.ID),
    field = 'k:' .. key,
  }
end

-- Stores a new child's creation time in its record.
local function complete_child(child, is_attached)
  local is_queued = child.state == STATE.READY or child.state == STATE.SCHEDULED
  if is_queued and child.since == '0' then
    -- Store the time explicitly. It is normally read from the task ID, but a child's ID contains
    -- the parent's creation time.
    child.since = now
    -- Set the flag now, so that add_need does not have to write the record a second time.
    if is_attached then add_flag(child, FLAG.NEEDED_BY_OTHERS) end
    save_record(child)
  end
end

-- Copies the parent's record of received signals to a child with the same task name. Such a child
-- continues the parent's work, so it must skip the stored signals that the parent has received. Any
-- other child starts at the oldest stored signal.
local function pass_on_signal_positions(parent, child)
  if child.name ~= parent.name or not has_checkpoint(parent) then return end
  local positions = redis.call('HGET', KEYS[1] .. 'checkpoint:' .. parent.id, 'signals')
  if not positions then return end
  -- Do not overwrite the checkpoint of a child that was cancelled and then recreated. The
  -- checkpoint already records which signals the child has received.
  if has_checkpoint(child) then return end
  save_checkpoint(child, 'signals', positions)
  save_record(child)
end

-- Records that a flow node has spawned a child outside its flow. Cancelling the flow does not reach
-- such a child, so it must be cancelled separately. `child` is nil if the child is on another
-- shard.
local function note_if_outside_flow(request, parent, child)
  local own_flow = request.is_attached and not parent.is_remote and option(parent, OPTION.FLOW)
  if own_flow and own_flow ~= (child and option(child, OPTION.FLOW)) then
    redis.call('HSET', request.hash, 'outside_flow', 1)
  end
end

-- Links a child to its parent. If `is_created` is false, the child is an existing task that holds
-- the requested unique key.
local function connect_child(request, parent, child_id, is_created)
  local child = load_record(child_id)
  if child and is_created then
    complete_child(child, request.is_attached)
    pass_on_signal_positions(parent, child)
  end
  if child then
    -- Keep the budgets that the child spends from. This is needed even if no new task was created,
    -- because the spawn may have changed the options of an existing task with the same unique key.
    keep_budget_owners(child)
    note_if_outside_flow(request, parent, child)
  end
  -- Reload the parent before writing it. If the child depends on the parent, creating the child has
  -- set a flag in the parent's stored record.
  if not has_flag(parent, FLAG.NEEDS_OTHERS) then parent = load_record(parent.id) or parent end
  if request.is_attached then
    add_need(parent, child_id, is_created and NEEDED_AS.CHILD or NEEDED_AS.OTHER, child)
  else
    -- Set the flag so that tasks/lib/retention later deletes the key spawned:<parent>.
    write_flag(parent, FLAG.NEEDS_OTHERS)
  end
end

-- Creates a child task on this shard, and links it to its parent. If a cancelled child is being
-- recreated, `old` is its previous record.
local function create_child(request, parent, create, old)
  local success, reply = pcall(create)
  if old then continue_child(old) end
  if not success then error(reply, 0) end
  local status = reply[2] or ''
  if reply[1] ~= 'ok' or status == ENQUEUED.NO_ROOM then return reply end
  local letter = string.sub(status, 1, 1)
  if letter == ENQUEUED.CANNOT_ORDER or letter == ENQUEUED.HOLDER_CANCELLED then return reply end
  local holder = string.match(status, '^' .. ENQUEUED.DUPLICATE .. '(.+)$')
  if holder and (request.rejects_duplicate or holder == parent.id) then return reply end

  local child_id = holder or request.id
  redis.call('HSET', request.hash, request.field, request.digest .. ' ' .. child_id)
  connect_child(request, parent, child_id, not holder)
  return reply, child_id
end

-- Records a child task that belongs on another shard, and tells that shard to expect the spawn.
-- `known_id` is the child ID from an earlier spawn with the same key, or nil.
local function announce_remote_child(request, parent, known_id)
  if known_id and known_id ~= request.id then return { 'different', known_id } end
  redis.call('HSET', request.hash, request.field, request.digest .. ' ' .. request.id)
  add_need(parent, request.id, request.is_attached and NEEDED_AS.CHILD or NEEDED_AS.OTHER)
  write_flag(parent, FLAG.HAS_REMOTE_KEYS)
  note_if_outside_flow(request, parent, nil)
  send_to_shard(request.id, 'spawning', parent.id)
  return { 'elsewhere' }
end

-- Creates a child task, unless an earlier run has already spawned it. Returns the reply for
-- tasks/spawn, and the child's ID if the child now exists on this shard.
local function find_or_create_child(request, parent, create)
  local known = redis.call('HGET', request.hash, request.field) or ''
  local known_digest, known_id = string.match(known, '^(%S+) (%S+)$')
  if known_id and known_digest ~= request.digest then return { 'different', known_id } end

  if has_flag(parent, FLAG.HAS_OUTPUT) then wake_readers(parent.id) end
  -- Wake any clients that are waiting for this child's output. They may have learned of the child
  -- from the parent's shard, which records the spawn before this shard creates the task.
  if parent.is_remote then wake_readers(request.id) end

  if is_on_other_shard(known_id or request.id) then
    return announce_remote_child(request, parent, known_id)
  end
  if not known_id then return create_child(request, parent, create) end
  if known_id ~= request.id then return { 'ok', ENQUEUED.DUPLICATE .. known_id }, known_id end
  local cancelled_child = take_cancelled_child(known_id)
  if cancelled_child then return create_child(request, parent, create, cancelled_child) end
  -- Make sure that the parent still retains the child's record. A parent drops that reference when
  -- it succeeds, but may then be rewound and run again.
  if request.is_attached then add_need(parent, known_id, NEEDED_AS.CHILD) end
  return { 'ok', ENQUEUED.CREATED }, known_id
end

-- Handles a spawn request, and returns the results of find_or_create_child. The callback `create`
-- creates the child, and returns {"ok"}, {"ok", <ENQUEUED>} or a rejection.
local function spawn_child(request_text, create)
  local request = read_spawn_request(request_text)
  local parent = find_parent(request.member)
  if not parent then return { 'stale' } end
  if has_flag(parent, FLAG.CANCEL_REQUESTED) then return { 'cancelled' } end
  local write = read_write(request.member, request.label)
  if write.follows_hole then return { 'hole' } end
  local reply, child_id = find_or_create_child(request, parent, create)
  if child_id and request.header ~= '' and not write.is_repeat then
    count_write(write)
    local body = cjson.encode({ id = child_id, key = request.key, digest = request.digest })
    append_entries(parent.id, { request.header .. '\n' .. body }, 1)
  end
  return reply, child_id
end

return { spawn_child = spawn_child }
