--[[
tasks/emit: sets one chunk of a running task's output, and drops the chunks that it replaces.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  member    "id|fence": the claim; output of any other is refused
ARGV[2]  serial    counts the calls of this claim; one that is not larger than the last changes nothing
ARGV[3]  step      the id of the step as a JSON string, which is empty outside steps
ARGV[4]  index     the number of the chunk within its step, from 0; earlier chunks from this number on are dropped
ARGV[5]  chunk     JSON, or "" to drop only
ARGV[6]  digest    of the chunk
ARGV[7]  most      bytes: the oldest items are deleted while the output is larger

Returns  1 stored, now or by an earlier call; 0 the claim is no longer held

Outside steps, a chunk that equals the one with its index is a replay and changes nothing.

HASH output:<id> lives as long as the record, which gets the flag f:
  <n>             item n, from 1: [step, index, chunk], or [step, index] for a drop
  last, deleted   the number of the newest item, and of the newest that was deleted
  bytes           the size of the items, each with ITEM_BYTES on top
  call            "<fence> <serial>" of the last call
  n:<step>        how many chunks the step has
  d:<index>       a digest of each of the first COMPARED_MAX chunks outside steps; later ones count as different
The field o:<step> of checkpoint:<id> tells later runs that the step has emitted.
]]
--- @include tasks/lib/record
--- @include tasks/lib/checkpoints
--- @include tasks/lib/output_readers
local ITEM_BYTES, COMPARED_MAX = 64, 20000
if not redis.call('ZSCORE', KEYS[1] .. 'lease', ARG.member) then return 0 end
local id, fence, step, index, chunk =
  string.sub(ARG.member, 1, 22), string.sub(ARG.member, 24), ARG.step, ARG.index, ARG.chunk
local key = KEYS[1] .. 'output:' .. id
local found =
  redis.call('HMGET', key, 'call', 'last', 'deleted', 'bytes', 'n:' .. step, 'd:' .. index)
local last_fence, serial = string.match(found[1] or '', '^(%d+) (%d+)$')
if last_fence == fence and tonumber(serial) >= tonumber(ARG.serial) then return 1 end
local last, deleted, bytes =
  tonumber(found[2]) or 0, tonumber(found[3]) or 0, tonumber(found[4]) or 0
local replaces = tonumber(index) < (tonumber(found[5]) or 0)
local digest = step == '""' and chunk ~= '' and tonumber(index) < COMPARED_MAX and ARG.digest
if index == '0' and chunk ~= '' then
  local task = load_record(id)
  if not task then return 0 end
  local flags = task.flags
  if save_checkpoint(task, 'o:' .. step, 1) then
    redis.call('HINCRBY', KEYS[1] .. 'checkpoint:' .. id, 'emitters', 1)
  end
  add_flag(task, FLAG.HAS_OUTPUT)
  if task.flags ~= flags then redis.call('SET', KEYS[1] .. 't:' .. id, format_record(task)) end
end
if replaces and digest and digest == found[6] or not replaces and chunk == '' then return 1 end
local fields =
  { 'call', fence .. ' ' .. ARG.serial, 'n:' .. step, tonumber(index) + (chunk == '' and 0 or 1) }
local function set(field, value)
  fields[#fields + 1], fields[#fields + 2] = field, value
end
local function append(item)
  last, bytes = last + 1, bytes + #item + ITEM_BYTES
  set(last, item)
end
if replaces then append('[' .. step .. ',' .. index .. ']') end
if chunk ~= '' then append('[' .. step .. ',' .. index .. ',' .. chunk .. ']') end
if digest then set('d:' .. index, digest) end
local most, oldest = tonumber(ARG.most), {}
while bytes > most and deleted < last - 2 and #oldest < 2000 do
  deleted = deleted + 1
  oldest[#oldest + 1] = string.format('%d', deleted)
  bytes = bytes - redis.call('HSTRLEN', key, oldest[#oldest]) - ITEM_BYTES
end
if #oldest > 0 then redis.call('HDEL', key, unpack(oldest)) end
redis.call('HSET', key, 'last', last, 'deleted', deleted, 'bytes', bytes, unpack(fields))
wake_readers(id)
return 1
