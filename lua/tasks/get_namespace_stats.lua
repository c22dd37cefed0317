--[[
tasks/get_namespace_stats: returns queues, numbers of tasks and workers of the shard.

KEYS[1]  root      prefix of every key of the shard

Returns  {{queue, {field, value, ...}, oldest_ready_ms, ...}, running, scheduled, dead, ended,
          {worker, last_heartbeat_ms, info, ...}, now_ms}
         oldest_ready_ms  age of the oldest ready task, -1 when there is none; of tenants, only the next
                          hundred are looked at
]]
--- @include lib/clock
--- @include lib/all_ready_lists
local function oldest_ready_ms(name)
  local age = -1
  for _, list in ipairs(ready_lists_of(name, 100)) do
    local first = redis.call('LINDEX', KEYS[1] .. 'ready:' .. name .. ':' .. list, 0)
    if first then
      local moment = tonumber(#first > 22 and string.sub(first, 23, 31) or string.sub(first, 1, 9), 32)
      age = math.max(age, now - (moment or now))
    end
  end
  return age
end

local queues = {}
local names = redis.call('SMEMBERS', KEYS[1] .. 'queues')
table.sort(names)
for _, name in ipairs(names) do
  queues[#queues + 1] = name
  queues[#queues + 1] = redis.call('HGETALL', KEYS[1] .. 'queue:' .. name)
  queues[#queues + 1] = oldest_ready_ms(name)
end
local workers = {}
local heartbeats = redis.call('ZRANGE', KEYS[1] .. 'workers', 0, -1, 'WITHSCORES')
for i = 1, #heartbeats, 2 do
  local info = redis.call('MGET', KEYS[1] .. 'worker:' .. heartbeats[i])[1]
  if info then
    workers[#workers + 1] = heartbeats[i]
    workers[#workers + 1] = heartbeats[i + 1]
    workers[#workers + 1] = info
  end
end
return {
  queues, redis.call('ZCARD', KEYS[1] .. 'lease'), redis.call('ZCARD', KEYS[1] .. 'due'),
  redis.call('ZCARD', KEYS[1] .. 'dead'), redis.call('LLEN', KEYS[1] .. 'ended'), workers, now,
}
