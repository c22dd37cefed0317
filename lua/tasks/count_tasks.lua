--[[
tasks/count_tasks: returns the numbers of tasks that the shard keeps in one index for all queues.

KEYS[1]  root      prefix of every key of the shard

Returns  {running, due, dead, ended}
]]
return {
  redis.call('ZCARD', KEYS[1] .. 'lease'),
  redis.call('ZCARD', KEYS[1] .. 'due'),
  redis.call('ZCARD', KEYS[1] .. 'dead'),
  redis.call('LLEN', KEYS[1] .. 'ended'),
}
