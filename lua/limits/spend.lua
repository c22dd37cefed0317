--[[
limits/spend: charges a run's spending to its task's quotas.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  member    the run's claim, as "<task ID>|<fencing token>". The spending counts even if the
                   claim was lost.
ARGV[2]  total     the run's total spending so far; only the increase is charged

Returns  always 1
]]
--- @import charge_spending from limits/lib/charge_spending

charge_spending(ARG.member, tonumber(ARG.total))
return 1
