--[[
tasks/unregister_worker: removes a worker that has shut down.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  worker    the worker name

Returns  1 when the worker was known, else 0
]]
--- @import count_claims from tasks/lib/worker_lease

redis.call(
  'DEL',
  KEYS[1] .. 'worker:' .. ARG.worker,
  KEYS[1] .. 'inbox:' .. ARG.worker,
  KEYS[1] .. 'held-offers:' .. ARG.worker
)
-- If the worker could not release a claim, its lease has to stay until it expires.
if count_claims(ARG.worker) == 0 then redis.call('ZREM', KEYS[1] .. 'worker-leases', ARG.worker) end
return redis.call('ZREM', KEYS[1] .. 'workers', ARG.worker)
