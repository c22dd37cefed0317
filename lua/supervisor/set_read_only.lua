--[[
supervisor/set_read_only: stops a shard from taking and starting new work, or lets it go on.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  epoch     the leader's; "" for an operator
ARGV[2]  ttl_ms    how long, 0 for no limit; "off" ends it
ARGV[3]  who       who decides: one word
ARGV[4]  reason    text on one line

Returns  1 something was changed; 0 it was like that, or an operator has decided otherwise

STRING read-only is `operator <since_ms> <who> <reason>` or `leader <since_ms> <who> <reason>`. A
leader cannot end or replace what an operator has set. Its own setting expires unless it is renewed,
because a leader that is gone must not stop the queues for ever. lib/read_only lists what is
refused. supervisor/report_majority writes `voters ...`.
]]
--- @once
--- @include lib/epoch
--- @include supervisor/lib/end_read_only
-- A full Redis allows this first write, and then all others: a full Redis can be made read-only,
-- and writable again.
redis.call('PERSIST', KEYS[1] .. 'lease')
local refused = stale_epoch_error(ARG.epoch)
if refused then return refused end
local key = KEYS[1] .. 'read-only'
local is_operator = ARG.epoch == ''

local function make_writable()
  -- Otherwise supervisor/report_majority would undo the operator's decision.
  local has_store = is_operator and redis.call('HEXISTS', BINDING_KEY, 'id') == 1
  if has_store then redis.call('HSET', BINDING_KEY, 'forced', 1) end
  return end_read_only('') and 1 or 0
end

local current = redis.call('GET', key) or ''
if not is_operator and string.find(current, '^operator ') then return 0 end

if ARG.ttl_ms == 'off' then return make_writable() end
local since = string.match(current, '^[^ ]+ (%d+) ') or string.format('%.0f', now)
local text = (is_operator and 'operator ' or 'leader ')
  .. since
  .. ' '
  .. ARG.who
  .. ' '
  .. ARG.reason
redis.call('SET', key, text)
if ARG.ttl_ms ~= '0' then redis.call('PEXPIRE', key, ARG.ttl_ms) end
return current == text and 0 or 1
