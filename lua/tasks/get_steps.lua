--[[
tasks/get_steps: returns a page of a task's stored steps, in the order of their completion.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  id        the task
ARGV[2]  skip      how many steps the earlier pages had

Returns  {more, text, ...}  more: 1 when there is another page; text: as in tasks/store_step
         {}                 there is no such task

A page ends after 500 steps, or when it has 256 KiB.
]]
local STEPS_MAX = 500
if redis.call('EXISTS', KEYS[1] .. 't:' .. ARG.id) == 0 then return {} end
local key = KEYS[1] .. 'steps:' .. ARG.id
local skip = tonumber(ARG.skip)
local reply = { 0 }
local bytes = 0
for number = skip + 1, math.floor(redis.call('HLEN', key) / 2) do
  if number > skip + STEPS_MAX or bytes >= LENGTH.PAGE then
    reply[1] = 1
    break
  end
  local text = redis.call('HGET', key, number) or ''
  reply[#reply + 1] = text
  bytes = bytes + #text
end
return reply
