--[[
tasks/emit: adds chunks to the output of running tasks, and drops the chunks that they replace.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  most      the maximum size of a task's output in bytes; the oldest items are deleted
ARGV[2]  force     1 to store the chunks even if Redis is full, else 0
ARGV[3...] writes  batches of chunks, each from one run. Send at most about 70 batches, with about
                   500 chunks and 256 KiB in total. Each batch has:
         member    the run's claim, "id|fence"
         label     the label by which lost and repeated writes are detected; see journal/lib/writes
         author    "<agent>" for the first task of a job, and otherwise "<agent> <job> <spec>"
         amount    how many parts follow, each with the next five values. A part is one chunk, or
                   several chunks of a step in sequence
         step      the id of the step as a JSON string, which is empty outside steps
         index     the number of the first chunk within its step, from 0. The step's stored chunks
                   with this or a higher index are dropped
         body      the chunks as JSON with commas between them, or "" to only drop chunks
         count     how many chunks the body has
         digest    a hash of the body, or "" for a chunk that a step has emitted

Returns  {status, ...}  one status per write:
         1         stored, now or by an earlier call
         0         the claim is no longer held
         -1        an earlier write of the run is missing

Without `force`, a full Redis rejects the whole call, even one that has no writes.

Outside steps, a chunk that equals the stored chunk at its index is a replay and changes nothing.

A task's output is a log of *items*, numbered from 1. An item either adds a chunk, or tells readers
to drop a step's chunks from some index on.

The log is in STREAM output:<id>, which lives as long as the task's record. A write is one entry:

  ID     "<last>-<bytes>": the number of the entry's last item, and the size of all entries so far,
         including deleted ones. See tasks/lib/output_readers for the entries "<last + 1>-0"
  items  the JSON array [first, run, part, ...]
         first  the number of the entry's first item
         run    the last digits of the fencing token, as a string. It lets readers notice that a new
                run has reused an item number after Redis lost writes
         part   [step, index, chunk, ...] adds chunks in sequence, and [step, index] is a drop
  about  "<time_us> <agent>". Entries that 0.5.0 wrote lack this field

The writes of tasks that a job has caused are copied to the job's log; see jobs/lib/log.

HASH output-steps:<id> says what a new chunk would replace:

  n:""       the number of chunks outside steps
  n:<step>   1 if the step has chunks. That is enough, because a step that runs again starts at
             index 0, and it saves a command in each write
  d:<index>  the digest of a chunk emitted outside steps, for detecting replays. Only the first
             COMPARED_MAX chunks have one, so later chunks always count as changed

The record gets FLAG.HAS_OUTPUT. The field o:<step> of checkpoint:<id> tells later runs that the
step has emitted.

Each time a task continues as new, it starts a new *round*. Its chunks must not replace those of
earlier rounds. So its step IDs end with ":<round>", and the indexes outside steps keep increasing.
See journal/lib/continue.
]]
--- @guard use_reserve_if_asked from lib/reserve
--- @import now_us from lib/clock
--- @import log_output from jobs/lib/log
--- @import count_write, read_write, record_write_spending from journal/lib/writes
--- @import save_checkpoint from tasks/lib/checkpoints
--- @import wake_readers from tasks/lib/output_readers
--- @import add_flag, format_record, load_record from tasks/lib/record

local ENTRY_BYTES = 64
local RUN_DIGITS = 6
local COMPARED_MAX = 20000
local OUTSIDE_STEPS = '""' -- Chunks outside steps have the empty string as their step, in JSON.
local WRITE_FIELDS, PART_FIELDS = 4, 5
local bytes_max = tonumber(ARG.most)
local deletions_left = 500

-- Returns the number of the newest item in a task's output, and the size of all entries so far.
local function read_end(key)
  local before = '+'
  while true do
    local newest = redis.call('XREVRANGE', key, before, '-', 'COUNT', 1)[1]
    if not newest then return 0, 0 end
    local last, bytes = string.match(newest[1], '^(%d+)%-(%d+)$')
    if bytes ~= '0' then return tonumber(last), tonumber(bytes) end
    before = '(' .. newest[1]
  end
end

-- Returns a table that collects the items of one write, given its claim ("id|fence").
local function new_output(member)
  local task_id = string.sub(member, 1, LENGTH.ID)
  local journal_key = KEYS[1] .. 'journal:' .. task_id
  local journal = redis.pcall('HMGET', journal_key, 'last_write', 'continued', 'chunks_before')
  local steps_key = KEYS[1] .. 'output-steps:' .. task_id
  local round, chunks_before = journal[2], journal[3]
  return {
    task_id = task_id,
    run = string.sub(member, -RUN_DIGITS),
    last_write = journal[1] or false,
    round = round,
    chunks_before = tonumber(chunks_before) or 0,
    steps_key = steps_key,
    counts_key = round and journal_key or steps_key,
    counts = {},
    parts = {},
    item_count = 0,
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

-- Adds a part with `count` chunks, or a drop if `body` is empty.
local function append(output, step, index, body, count)
  local chunks = body ~= '' and ',' .. body or ''
  local position = position_for_readers(output, step, index)
  output.parts[#output.parts + 1] = '[' .. position .. chunks .. ']'
  output.item_count = output.item_count + count
end

-- Appends a part to the output, unless a replay has emitted the same chunk again. If the index is
-- already in use, first appends an item that tells readers to drop the chunks from that index on.
local function add_part(output, step, index, body, count, digest)
  if step ~= OUTSIDE_STEPS and index ~= '0' then return append(output, step, index, body, count) end
  local number = tonumber(index)
  local has_body = body ~= ''
  local replaces = number < count_chunks(output, step)
  if not replaces and not has_body then return end
  if step == OUTSIDE_STEPS and has_body and number < COMPARED_MAX then
    local field = 'd:' .. index
    if replaces and digest == redis.call('HGET', output.steps_key, field) then return end
    redis.call('HSET', output.steps_key, field, digest)
  end
  if replaces then append(output, step, index, '', 1) end
  if has_body then append(output, step, index, body, count) end
  output.counts[step] = has_body and number + 1 or number
end

-- Deletes the oldest entries while the output is too large. The newest entry is kept. `bytes` is
-- the size of all entries so far, including deleted ones.
local function trim(key, bytes)
  while bytes > bytes_max and deletions_left > 0 do
    local id, fields = unpack(redis.call('XRANGE', key, '-', '+', 'COUNT', 1)[1])
    local bytes_until = tonumber(string.match(id, '%d+$'))
    local size_from_here = bytes - bytes_until + #fields[2] + #(fields[4] or '') + ENTRY_BYTES
    -- A marker has no size in its ID, and is always deleted.
    if bytes_until == bytes or (bytes_until > 0 and size_from_here <= bytes_max) then return end
    deletions_left = deletions_left - 1
    redis.call('XDEL', key, id)
  end
end

local function save_output(output, author)
  local agent, job, spec = string.match(author, '^(%S+) ?(%S*) ?(.*)$')
  local key = KEYS[1] .. 'output:' .. output.task_id
  local last, bytes = read_end(key)
  local head = string.format('[%d,"%s",', last + 1, output.run)
  local parts = table.concat(output.parts, ',')
  local items = head .. parts .. ']'
  local about = string.format('%.0f ', now_us) .. agent
  bytes = bytes + #items + #about + ENTRY_BYTES
  local id = string.format('%d-%d', last + output.item_count, bytes)
  redis.call('XADD', key, id, 'items', items, 'about', about)
  trim(key, bytes)
  if job ~= '' then log_output(job, output.task_id, agent, spec, output.item_count, parts) end
  for step, count in pairs(output.counts) do
    redis.call('HSET', output.counts_key, 'n:' .. step, count)
  end
end

-- Stores one run's batch of chunks, ARGV[first] to ARGV[last]. Returns 1 if the batch is stored, 0
-- if the claim was lost, or -1 if Redis has lost an earlier write of the run.
local function store_write(member, label, author, first, last)
  local output = new_output(member)
  local write = read_write(member, label, output.last_write)
  record_write_spending(write)
  if not redis.call('ZSCORE', KEYS[1] .. 'lease', member) then return 0 end
  if write.follows_hole then return -1 end
  if write.is_repeat then return 1 end
  for at = first, last, PART_FIELDS do
    local step, index, body, count, digest = unpack(ARGV, at, at + PART_FIELDS - 1)
    local is_first_chunk = index == '0' and body ~= ''
    if is_first_chunk and not note_emitter(output.task_id, step) then return 0 end
    add_part(output, step, index, body, count, digest)
  end
  if output.item_count > 0 then
    save_output(output, author)
    wake_readers(output.task_id, true)
  end
  count_write(write, true)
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
  local member, label, author, amount = unpack(ARGV, at, at + WRITE_FIELDS - 1)
  local first = at + WRITE_FIELDS
  at = first + PART_FIELDS * tonumber(amount)
  statuses[#statuses + 1] = store_write(member, label, author, first, at - 1)
end
return statuses
