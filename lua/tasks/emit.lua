--[[
tasks/emit: adds chunks to the output of running tasks, and drops the chunks that they replace.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  most      the maximum size of a task's output in bytes; the oldest items are deleted
ARGV[2]  force     1 to store the chunks even if Redis is full, else 0
ARGV[3...] writes  batches of chunks, each from one run. Send at most about 70 batches, with about
                   500 chunks and 256 KiB in total. Each batch has:
         member    the run's claim, "id|fence"
         label     the label by which lost and repeated writes are detected; see journal/lib/writes
         amount    how many chunks follow, each with the next four values
         step      the id of the step as a JSON string, which is empty outside steps
         index     the number of the chunk within its step, from 0. The step's stored chunks with
                   this or a higher index are dropped
         body      the chunk as JSON, or "" to drop chunks without adding one
         digest    a hash of the body, or "" for a chunk that a step has emitted

Returns  {status, ...}  one status per write:
         1         stored, now or by an earlier call
         0         the claim is no longer held
         -1        an earlier write of the run is missing

Without `force`, a full Redis rejects the whole call, even one that has no writes.

Outside steps, a chunk that equals the stored chunk at its index is a replay and changes nothing.

A task's output is a log of numbered *items*. The item [step, index, chunk, run] adds a chunk. The
item [step, index] tells readers to drop that step's chunks from `index` on. `run` is the last
digits of the fencing token. It lets readers notice that a new run has reused an item number after
Redis lost writes.

The log is in HASH output:<id>, which lives as long as the task's record:

  <n>        item number n, counting from 1
  last       the number of the newest item
  deleted    the number of the newest item that was deleted to save space
  bytes      the total size of the items, counting ITEM_BYTES of overhead for each
  n:<step>   the number of chunks that the step has
  d:<index>  the digest of a chunk emitted outside steps, for detecting replays. Only the first
             COMPARED_MAX chunks have one, so later chunks always count as changed

The record gets FLAG.HAS_OUTPUT. The field o:<step> of checkpoint:<id> tells later runs that the
step has emitted.

Each time a task continues as new, it starts a new *round*. Its chunks must not replace those of
earlier rounds. So its step IDs end with ":<round>", and the indexes outside steps keep increasing.
See journal/lib/continue.
]]
--- @include lib/reserve
--- @include journal/lib/spending
--- @include journal/lib/writes
--- @include tasks/lib/output_readers
local ITEM_BYTES = 64
local RUN_DIGITS = 6
local COMPARED_MAX = 20000
-- Must match the JSON form of OUTSIDE_STEPS in coordq/work/handlers/replay/output.py.
local OUTSIDE_STEPS = '""'
local WRITE_FIELDS, CHUNK_FIELDS = 3, 4
local bytes_max = tonumber(ARG.most)
local deletions_left = 2000

-- Loads the counters of a task's output into a table, given its claim ("id|fence"). The table's
-- field `changes` buffers the hash fields that save_output will write.
local function load_output(member, first_step)
  local task_id = string.sub(member, 1, LENGTH.ID)
  local key = KEYS[1] .. 'output:' .. task_id
  local journal_key = KEYS[1] .. 'journal:' .. task_id
  local round, chunks_before =
    unpack(redis.pcall('HMGET', journal_key, 'continued', 'chunks_before'))
  local last, deleted, bytes, count =
    unpack(redis.call('HMGET', key, 'last', 'deleted', 'bytes', 'n:' .. first_step))
  return {
    task_id = task_id,
    key = key,
    run = string.sub(member, -RUN_DIGITS),
    round = round,
    chunks_before = tonumber(chunks_before) or 0,
    last_stored = tonumber(last) or 0,
    last = tonumber(last) or 0,
    deleted = tonumber(deleted) or 0,
    bytes = tonumber(bytes) or 0,
    counts_key = round and journal_key or key,
    counts = round and {} or { [first_step] = tonumber(count) or 0 },
    changes = {},
  }
end

local function count_chunks(output, step)
  output.counts[step] = output.counts[step]
    or tonumber(redis.call('HGET', output.counts_key, 'n:' .. step) or '')
    or 0
  return output.counts[step]
end

-- Returns "<step>,<index>" for storing a chunk. If the task has continued as new, the step or index
-- is adjusted so that readers do not confuse the chunk with earlier chunks.
local function position_for_readers(output, step, index)
  if not output.round then return step .. ',' .. index end
  if step == OUTSIDE_STEPS then
    return string.format('"",%d', tonumber(index) + output.chunks_before)
  end
  return string.sub(step, 1, -2) .. ':' .. output.round .. '",' .. index
end

-- Saves a checkpoint that tells the task's later runs that `step` has already emitted output.
-- Returns false if the task's record cannot be read.
local function note_emitter(task_id, step)
  --- @include tasks/lib/record
  --- @include tasks/lib/checkpoints
  local task = load_record(task_id)
  if not task then return false end
  local old_flags = task.flags
  save_checkpoint(task, 'o:' .. step, 1)
  add_flag(task, FLAG.HAS_OUTPUT)
  if task.flags ~= old_flags then
    redis.call('SET', KEYS[1] .. 't:' .. task_id, format_record(task))
  end
  return true
end

local function append(output, item)
  output.last = output.last + 1
  output.bytes = output.bytes + #item + ITEM_BYTES
  output.changes[string.format('%d', output.last)] = item
end

-- Appends a chunk to the output, unless a replay has emitted the same chunk again. If the index is
-- already in use, first appends an item that tells readers to drop the chunks from that index on.
local function add_chunk(output, step, index, body, digest)
  local number = tonumber(index)
  local has_body = body ~= ''
  local replaces = number < count_chunks(output, step)
  if not replaces and not has_body then return end
  if step == OUTSIDE_STEPS and has_body and number < COMPARED_MAX then
    local field = 'd:' .. index
    if replaces and digest == redis.call('HGET', output.key, field) then return end
    output.changes[field] = digest
  end
  local position = position_for_readers(output, step, index)
  if replaces then append(output, '[' .. position .. ']') end
  if has_body then append(output, '[' .. position .. ',' .. body .. ',"' .. output.run .. '"]') end
  output.counts[step] = has_body and number + 1 or number
end

-- Deletes the oldest items while the output is too large. Items added by this call are kept.
local function trim(output)
  local oldest = {}
  while output.bytes > bytes_max and output.deleted < output.last_stored and deletions_left > 0 do
    deletions_left = deletions_left - 1
    output.deleted = output.deleted + 1
    local field = string.format('%d', output.deleted)
    oldest[#oldest + 1] = field
    output.bytes = output.bytes - redis.call('HSTRLEN', output.key, field) - ITEM_BYTES
  end
  if #oldest > 0 then redis.call('HDEL', output.key, unpack(oldest)) end
end

local function save_output(output)
  trim(output)
  local changes = output.changes
  changes.last = string.format('%d', output.last)
  changes.deleted = string.format('%d', output.deleted)
  changes.bytes = string.format('%d', output.bytes)
  for step, count in pairs(output.counts) do
    if output.round then
      redis.call('HSET', output.counts_key, 'n:' .. step, count)
    else
      changes['n:' .. step] = string.format('%d', count)
    end
  end
  local fields = {}
  for field, value in pairs(changes) do
    fields[#fields + 1] = field
    fields[#fields + 1] = value
  end
  redis.call('HSET', output.key, unpack(fields))
end

-- Stores one run's batch of chunks, ARGV[first] to ARGV[last]. Returns 1 if the batch is stored, 0
-- if the claim was lost, or -1 if Redis has lost an earlier write of the run.
local function store_write(member, label, first, last)
  local write = read_write(member, label)
  record_write_spending(write)
  if not redis.call('ZSCORE', KEYS[1] .. 'lease', member) then return 0 end
  if write.follows_hole then return -1 end
  if write.is_repeat then return 1 end
  local output = load_output(member, ARGV[first])
  for at = first, last, CHUNK_FIELDS do
    local step, index, body, digest = unpack(ARGV, at, at + CHUNK_FIELDS - 1)
    local is_first_chunk = index == '0' and body ~= ''
    if is_first_chunk and not note_emitter(output.task_id, step) then return 0 end
    add_chunk(output, step, index, body, digest)
  end
  if output.last > output.last_stored then
    save_output(output)
    wake_readers(output.task_id)
  end
  count_write(write)
  return 1
end

-- Make the script fail if Redis is out of memory, unless `force` is set. Redis decides this by a
-- script's first write: it accepts PERSIST and rejects SET. Neither command changes any data here.
if ARG.force == '1' then
  redis.call('PERSIST', KEYS[1] .. 'lease')
else
  redis.call('SET', KEYS[1] .. 'output:', '', 'XX')
end

local statuses = {}
local at = ARG_INDEX.writes
while at <= #ARGV do
  local member, label, amount = unpack(ARGV, at, at + WRITE_FIELDS - 1)
  local first = at + WRITE_FIELDS
  at = first + CHUNK_FIELDS * tonumber(amount)
  statuses[#statuses + 1] = store_write(member, label, first, at - 1)
end
return statuses
