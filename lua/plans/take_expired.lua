--[[
plans/take_expired: returns a page of the plans whose retention period is over.

KEYS[1]  root       prefix of every key of the shard

ARGV[1]  until_ms   the cutoff time. Pass "" (now) for the first page, and then the value from the
                    previous reply. A fixed cutoff ensures that no plan is returned twice

Returns  {until_ms, plans}, where `plans` lists {name, id, finished_at} for each expired plan.
         `until_ms` is "" after the last page.

This script does not delete the plans. The caller normally does, but it might die first, or find
that a task still needs the plan. Each returned plan is therefore scheduled for another check.
]]
--- @import now from lib/clock
--- @import read_only_error from lib/read_only
--- @import retention_ms from plans/lib/expiry
--- @import load_plan, whole from plans/lib/plan

local PAGE = 50
local CHECK_AGAIN_MS = 3600000
-- Expire no plans while the fleet is read-only. Users keep a plan from expiring by editing it,
-- which is impossible in that mode.
if read_only_error() then return { '', {} } end
local index = KEYS[1] .. 'plans:finished'
local until_ms = ARG.until_ms == '' and whole(now) or ARG.until_ms
local names = redis.call('ZRANGEBYSCORE', index, '-inf', until_ms, 'LIMIT', 0, PAGE)
local expired = {}
for _, name in ipairs(names) do
  -- A full Redis allows this removal, and then any later write in the script.
  redis.call('ZREM', index, name)
  local plan = load_plan(name)
  if plan.id and plan.finished_at then
    local check_at = now + math.min(retention_ms(plan), CHECK_AGAIN_MS)
    redis.call('ZADD', index, whole(check_at), name)
    expired[#expired + 1] = { name, plan.id, plan.finished_at }
  end
end
return { #names == PAGE and until_ms or '', expired }
