--[[
limits/release_waiting: starts tasks that a changed limit no longer holds back, a page a call.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  name      the limit
ARGV[2]  cursor    0 to begin
ARGV[3...]         none to begin; then cursor and these are what the last call returned

Returns  {cursor, slot, ...}  slots that it has found and not woken yet; {"0"} when all have been looked at
]]
--- @include lib/clock
--- @include lib/record
--- @include lib/event
--- @include lib/queue
--- @include lib/ready_lists
--- @include lib/make_ready
--- @include lib/finalize_task
local name = ARGV[1]
-- first, as Redis allows it at maxmemory: a full Redis must be able to drain
redis.call('PERSIST', KEYS[1] .. 'lease')
local page = ARGV[3] and { ARGV[2], { unpack(ARGV, 3) } }
  or redis.call('SSCAN', KEYS[1] .. 'limits-with-waiting', ARGV[2], 'COUNT', 100)
local rest = { page[1] }
for _, slot in ipairs(page[2]) do
  if work_left <= 0 then
    rest[#rest + 1] = slot
  elseif slot == name or string.sub(slot, 1, #name + 1) == name .. ':' then
    get_limits().wake(slot)
    work_left = work_left - 1
  end
end
write_counters()
write_events()
return rest
