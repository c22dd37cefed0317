--[[
limits/spend: charges a run's spending to its task's quotas, and adds it to its bills.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  member    the run's claim, as "<task ID>|<fencing token>". The spending counts even if the
                   claim was lost. Pass "" to charge no quota.
ARGV[2]  total     the run's total spending so far; only the increase is charged
ARGV[3]  report    the totals for the bills, or ""; see bill_run in jobs/lib/bills

Returns  always 1
]]
--- @import bill_run from jobs/lib/bills
--- @import charge_spending from limits/lib/charge_spending

if ARG.member ~= '' then charge_spending(ARG.member, tonumber(ARG.total)) end
bill_run(ARG.report)
return 1
