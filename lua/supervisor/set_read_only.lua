--[[
supervisor/set_read_only: starts or ends read-only mode, in which a shard takes no new work.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's epoch, or "" for an operator
ARGV[2]  ttl_ms    how long read-only mode lasts: 0 for no limit, or "off" to end it
ARGV[3]  who       the author of the change, without spaces
ARGV[4]  reason    a single-line explanation

Returns  1 if the mode changed; 0 if it was already set, or an operator's setting takes precedence

STRING read-only is "<kind> <since_ms> <who> <reason>". The kind is `operator` or `leader`, or
`voters` if supervisor/report_majority has set the mode.

A leader cannot end or replace an operator's setting. A leader's own setting expires unless it is
renewed, so that a dead leader cannot stop the queues forever. lib/read_only lists the rejected
operations.
]]
--- @once
--- @import now from lib/clock
--- @import BINDING_KEY, stale_epoch_error from lib/epoch
--- @import end_read_only from supervisor/lib/end_read_only

-- This script must work when Redis is out of memory. Redis accepts this first write even then, and
-- does not reject a script's later writes.
redis.call('PERSIST', KEYS[1] .. 'lease')
local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
local key = KEYS[1] .. 'read-only'
local is_operator = ARG.epoch == ''

local function make_writable()
  -- If an operator makes the shard writable, set `forced`. Without that field,
  -- supervisor/report_majority could make the shard read-only again.
  local has_store = is_operator and redis.call('HEXISTS', BINDING_KEY, 'id') == 1
  if has_store then redis.call('HSET', BINDING_KEY, 'forced', 1) end
  return end_read_only('') and 1 or 0
end

local current = redis.call('GET', key) or ''
if not is_operator and string.find(current, '^operator ') then return 0 end

if ARG.ttl_ms == 'off' then return make_writable() end
local since = string.match(current, '^[^ ]+ (%d+) ') or string.format('%.0f', now)
local kind = is_operator and 'operator' or 'leader'
local text = table.concat({ kind, since, ARG.who, ARG.reason }, ' ')
redis.call('SET', key, text)
if ARG.ttl_ms ~= '0' then redis.call('PEXPIRE', key, ARG.ttl_ms) end
return current == text and 0 or 1
