--[[
memory/merge: lets an entry supersede one that says the same, and take over its counts and tags; shard 0 only.

Nothing happens if either has changed since the caller read it. Later they are forgotten together.

KEYS[1]  root        prefix of every key of the shard

ARGV[1]  epoch       of the leader
ARGV[2]  kept_id     of the entry that stays visible
ARGV[3]  kept_version  that the caller has read
ARGV[4]  other_id    of the duplicate
ARGV[5]  other_version  that the caller has read
ARGV[6]  tags        of both, with commas between them

Returns  1 if they were merged, else 0
]]
--- @include lib/epoch
--- @include lib/memory
local stale = stale_epoch_error(ARGV[1])
if stale then return stale end
local kept_id, other_id = ARGV[2], ARGV[4]
local kept, other = memory.read(kept_id), memory.read(other_id)
if not (kept and other) or kept.version ~= tonumber(ARGV[3]) or other.version ~= tonumber(ARGV[5]) then return 0 end
local ours, theirs = memory.merged(kept_id), memory.merged(other_id)
if #ours + #theirs > memory.MERGED_MAX then return 0 end
redis.call('HSET', memory.root .. 'merged', ours[#ours], other_id, theirs[#theirs], kept_id)
kept.count, kept.uses, kept.tags = kept.count + other.count, kept.uses + other.uses, ARGV[6]
kept.used_ms = math.max(kept.used_ms, other.used_ms)
if tonumber(other.importance) > tonumber(kept.importance) then kept.importance = other.importance end
other.superseded_by = kept_id
memory.update(kept_id, kept)
memory.update(other_id, other)
return 1
