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
--- @inline lib/count_change journal/lib/entries journal/lib/writes
--- @import append_entries, read_journal_head from journal/lib/entries
--- @import count_write, read_write, record_write_spending from journal/lib/writes

local id = string.sub(ARG.member, 1, LENGTH.ID)
local head = read_journal_head(id)
local _, _, last_write = unpack(head)
local write = read_write(ARG.member, ARG.write, last_write or false)
local budgets = record_write_spending(write)
if not redis.call('ZSCORE', KEYS[1] .. 'lease', ARG.member) then return { 0 } end
if write.follows_hole then return { -1 } end
if not write.is_repeat then
  count_write(write)
  append_entries(id, ARGV, ARG_INDEX.entries, head)
end
return { 1, unpack(budgets) }
