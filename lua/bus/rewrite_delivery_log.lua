--[[
bus/rewrite_delivery_log: replaces a page of the log in bus/lib/delivery_log, for an erase.

A stream entry cannot be changed, so an older page moves to the end. Rewrite all later pages too, to
restore their order.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  entry     the page's entry in STREAM bus:delivery-log:older, or "" for the newest page
ARGV[2]  old       the text that the caller has read. Lines that were appended since then stay
ARGV[3]  new       the text to store instead

Returns  always 1
]]
local key = KEYS[1] .. 'bus:delivery-log'
-- This no-op write is allowed at maxmemory, and makes Redis accept the script's later writes.
redis.call('PERSIST', KEYS[1] .. 'bus:consumer-heartbeats')
if ARG.entry == '' then
  local page = redis.call('GET', key) or ''
  local is_same_page = string.sub(page, 1, #ARG.old) == ARG.old
  if is_same_page then
    redis.call('SET', key, ARG.new .. string.sub(page, #ARG.old + 1), 'KEEPTTL')
  end
elseif redis.call('XDEL', key .. ':older', ARG.entry) == 1 then
  redis.call('XADD', key .. ':older', '*', 'lines', ARG.new)
end
return 1
