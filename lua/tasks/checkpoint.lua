--[[
tasks/checkpoint: stores a checkpoint of a running task, from which its next attempt continues.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  member    the run's claim, as "<task ID>|<fencing token>"
ARGV[2]  write     the label by which lost and repeated writes are detected; see journal/lib/writes
ARGV[3]  state     the checkpoint as JSON, at most 1 MiB; see tasks/lib/checkpoints
ARGV[4]  entries   how many journal entries precede the checkpoint, or "" for all

Returns  1   this call or an earlier call stored the checkpoint
         0   nothing was stored, because the caller no longer holds the claim
         -1  nothing was stored, because Redis has lost an earlier write of this run

Each checkpoint replaces the one before. Every later attempt gets it, even after a requeue. It is
deleted when the task succeeds, or with its record.
]]
--- @import count_change from lib/count_change
--- @import count_write, read_write, record_write_spending from journal/lib/writes
--- @import has_checkpoint, save_checkpoint from tasks/lib/checkpoints
--- @import load_record, runs_under, save_record from tasks/lib/record

-- This no-op write lets the script keep writing at maxmemory. Memory use stays bounded, because
-- each checkpoint replaces the task's previous one.
count_change()
local write = read_write(ARG.member, ARG.write)
record_write_spending(write)
if not redis.call('ZSCORE', KEYS[1] .. 'lease', ARG.member) then return 0 end
local task = load_record(string.sub(ARG.member, 1, LENGTH.ID))
if not runs_under(task, ARG.member) then return 0 end
if write.follows_hole then return -1 end
if write.is_repeat then return 1 end
local had_checkpoint = has_checkpoint(task)
save_checkpoint(task, 'state', ARG.state)
local entries = ARG.entries
if entries == '' then entries = redis.call('HGET', KEYS[1] .. 'journal:' .. task.id, 'length') end
if entries then save_checkpoint(task, 'entries', entries) end
if not had_checkpoint then save_record(task) end
count_write(write)
return 1
