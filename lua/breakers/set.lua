--[[
breakers/set: sets the thresholds of a breaker.
Call it only on shard 0.

KEYS[1]  root      prefix of every key of shard 0

ARGV[1]  subject   the breaker's name
ARGV[2]  text      the six thresholds of breakers/lib/breaker, separated by spaces. Write "-" in
                   place of a threshold to leave it unchanged. Pass "" to restore all defaults.

Returns  1 if anything changed, otherwise 0

The window's counters are cleared, because its length may have changed. The breaker keeps its state.
]]
--- @once
--- @import TENTHS, THRESHOLDS, load_breaker from breakers/lib/breaker

local breaker = load_breaker(ARG.subject)
local next_stored = string.gmatch(breaker.set or THRESHOLDS, '%S+')
local merged = string.gsub(ARG.text, '%S+', function(given)
  local stored = next_stored()
  return given == '-' and stored or given
end)
local text = merged ~= '' and merged or nil
if breaker.set == text then
  if breaker.known then breaker.touch() end
  return 0
end
breaker.set = text
if text then
  breaker.set_fields('set', text)
else
  redis.call('HDEL', breaker.key, 'set')
end
for i = 0, TENTHS - 1 do
  redis.call('HDEL', breaker.key, BREAKER_FIELD.BUCKET .. i)
end
if breaker.known or text then breaker.touch() end
return 1
