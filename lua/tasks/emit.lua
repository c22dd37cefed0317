--[[
tasks/emit: sets one chunk of a running task's output, and drops the chunks that it replaces.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  member    "id|fence": the claim; output of any other is refused
ARGV[2]  write     the label of this write, see journal/lib/writes
ARGV[3]  step      the id of the step as a JSON string, which is empty outside steps
ARGV[4]  index     the number of the chunk within its step, from 0; earlier chunks from this number
                   on are dropped
ARGV[5]  chunk     JSON, or "" to drop only
ARGV[6]  digest    of the chunk
ARGV[7]  most      bytes: the oldest items are deleted while the output is larger

Returns  1 stored, now or by an earlier call; 0 the claim is no longer held; -1 an earlier write of
         the run is missing

Outside steps, a chunk that equals the one with its index is a replay and changes nothing.

HASH output:<id> lives as long as the record, which gets FLAG.HAS_OUTPUT:
  <n>             item n, from 1: [step, index, chunk, run], or [step, index] for a drop. run is
                  the end of the fence: after a loss of writes, another run uses the same numbers
  last, deleted   the number of the newest item, and of the newest that was deleted
  bytes           the size of the items, each with ITEM_BYTES on top
  n:<step>        how many chunks the step has
  d:<index>       a digest of each of the first COMPARED_MAX chunks outside steps; later ones count
                  as different
The field o:<step> of checkpoint:<id> tells later runs that the step has emitted.

Once a task has continued as new, its items must not replace those of earlier rounds. So their steps
end with ":<round>", and the indexes outside steps go on. See journal/lib/continue.
]]
--- @include journal/lib/spending
--- @include journal/lib/writes
--- @include tasks/lib/output_readers
local ITEM_BYTES = 64
local RUN_DIGITS = 6
local COMPARED_MAX = 20000
local task_id = string.sub(ARG.member, 1, LENGTH.ID)
local key = KEYS[1] .. 'output:' .. task_id
local index = tonumber(ARG.index)
local has_chunk = ARG.chunk ~= ''
local is_outside_steps = ARG.step == '""'
local is_compared = is_outside_steps and has_chunk and index < COMPARED_MAX
local journal_key = KEYS[1] .. 'journal:' .. task_id
local round, chunks_before, chunks_in_round =
  unpack(redis.pcall('HMGET', journal_key, 'continued', 'chunks_before', 'n:' .. ARG.step))

-- Returns the step and the index of this chunk as readers see them, with a comma between them.
local function position_for_readers()
  if not round then return ARG.step .. ',' .. ARG.index end
  if is_outside_steps then return string.format('"",%d', index + (tonumber(chunks_before) or 0)) end
  return string.sub(ARG.step, 1, -2) .. ':' .. round .. '",' .. ARG.index
end

-- Returns what the hash says about this step and this index.
local function read_output()
  local last, deleted, bytes, chunks, digest = unpack(
    redis.call('HMGET', key, 'last', 'deleted', 'bytes', 'n:' .. ARG.step, 'd:' .. ARG.index)
  )
  if round then chunks = chunks_in_round end
  return {
    last = tonumber(last) or 0,
    deleted = tonumber(deleted) or 0,
    bytes = tonumber(bytes) or 0,
    chunks_of_step = tonumber(chunks) or 0,
    digest = digest,
  }
end

-- Tells later runs that this step has emitted. Returns false if the record cannot be read.
local function note_emitter()
  --- @include tasks/lib/record
  --- @include tasks/lib/checkpoints
  local task = load_record(task_id)
  if not task then return false end
  local old_flags = task.flags
  save_checkpoint(task, 'o:' .. ARG.step, 1)
  add_flag(task, FLAG.HAS_OUTPUT)
  if task.flags ~= old_flags then
    redis.call('SET', KEYS[1] .. 't:' .. task_id, format_record(task))
  end
  return true
end

-- Deletes the oldest items while the output is too large. The last two may be of this call, and
-- stay.
local function trim(output)
  local DELETED_MAX = 2000
  local bytes_max = tonumber(ARG.most)
  local oldest = {}
  while output.bytes > bytes_max and output.deleted < output.last - 2 and #oldest < DELETED_MAX do
    output.deleted = output.deleted + 1
    local field = string.format('%d', output.deleted)
    oldest[#oldest + 1] = field
    output.bytes = output.bytes - redis.call('HSTRLEN', key, field) - ITEM_BYTES
  end
  if #oldest > 0 then redis.call('HDEL', key, unpack(oldest)) end
end

-- Stores the chunk. If it `replaces` earlier ones, an item that drops them comes first.
local function write_output(output, replaces)
  local chunks_of_step = has_chunk and index + 1 or index
  local fields = { 'n:' .. ARG.step, chunks_of_step }
  if round then
    redis.call('HSET', journal_key, unpack(fields))
    fields = {}
  end
  local function append(item)
    output.last = output.last + 1
    output.bytes = output.bytes + #item + ITEM_BYTES
    fields[#fields + 1] = output.last
    fields[#fields + 1] = item
  end
  if replaces then append('[' .. position_for_readers() .. ']') end
  if has_chunk then
    local run = string.sub(ARG.member, -RUN_DIGITS)
    append('[' .. position_for_readers() .. ',' .. ARG.chunk .. ',"' .. run .. '"]')
  end
  if is_compared then
    fields[#fields + 1] = 'd:' .. ARG.index
    fields[#fields + 1] = ARG.digest
  end
  trim(output)
  redis.call(
    'HSET',
    key,
    'last',
    output.last,
    'deleted',
    output.deleted,
    'bytes',
    output.bytes,
    unpack(fields)
  )
end

local write = read_write(ARG.member, ARG.write)
book_write(write)
if not redis.call('ZSCORE', KEYS[1] .. 'lease', ARG.member) then return 0 end
if write.follows_hole then return -1 end
if write.is_repeat then return 1 end
local output = read_output()
local is_first_chunk = index == 0 and has_chunk
if is_first_chunk and not note_emitter() then return 0 end
local replaces = index < output.chunks_of_step
local is_replay = replaces and is_compared and ARG.digest == output.digest
local has_nothing_to_drop = not replaces and not has_chunk
if not is_replay and not has_nothing_to_drop then
  write_output(output, replaces)
  wake_readers(task_id)
end
count_write(write)
return 1
