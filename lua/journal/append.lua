--[[
journal/append: adds entries to the journal of a running task, and records the run's spending.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  member    the run's claim, as "<task ID>|<fencing token>"
ARGV[2]  write     the write's serial number and the run's spending; see journal/lib/writes
ARGV[3...] entries the entries to add: up to 500, and about 256 KiB in total; see
                   journal/lib/entries

Returns  {1, {cap, spent}, ...} on success, or if the entries were already stored. Each pair
         describes one of the budgets named in `write`, as in limits/update_budget. Otherwise:
         {0}       the run has lost its claim
         {-1}      Redis has lost one of the run's earlier writes

The script works even if Redis is out of memory, so that results of expensive steps are not lost.
]]
--- @include journal/lib/entries
--- @include journal/lib/spending
--- @include journal/lib/writes
local write = read_write(ARG.member, ARG.write)
local budgets = record_write_spending(write)
if not redis.call('ZSCORE', KEYS[1] .. 'lease', ARG.member) then return { 0 } end
if write.follows_hole then return { -1 } end
if not write.is_repeat then
  count_write(write)
  append_entries(string.sub(ARG.member, 1, LENGTH.ID), ARGV, ARG_INDEX.entries)
end
return { 1, unpack(budgets) }
