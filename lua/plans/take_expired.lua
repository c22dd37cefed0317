--[[
plans/take_expired: returns a page of the plans whose retention period is over.

KEYS[1]  root       prefix of every key of the shard

ARGV[1]  until_ms   "" at first, then what the last call returned, so that no plan comes twice

Returns  {until_ms, {{name, id, finished_at}, ...}}  until_ms is "" after the last page

Each plan is due again later, in case a job still needs it or the caller dies.
]]
--- @include lib/read_only
--- @include plans/lib/expiry
local PAGE = 50
local CHECK_AGAIN_MS = 3600000
-- Nobody could keep a plan by editing it while the fleet is read-only.
if read_only_error() then return { '', {} } end
local index = KEYS[1] .. 'plans:finished'
local until_ms = ARG.until_ms == '' and whole(now) or ARG.until_ms
local names = redis.call('ZRANGEBYSCORE', index, '-inf', until_ms, 'LIMIT', 0, PAGE)
local expired = {}
for _, name in ipairs(names) do
  -- A full Redis allows this first write, and then all later ones.
  redis.call('ZREM', index, name)
  local plan = load_plan(name)
  if plan.id and plan.finished_at then
    local check_at = now + math.min(retention_ms(plan), CHECK_AGAIN_MS)
    redis.call('ZADD', index, whole(check_at), name)
    expired[#expired + 1] = { name, plan.id, plan.finished_at }
  end
end
return { #names == PAGE and until_ms or '', expired }
