--[[
http/reserve_task: maps an Idempotency-Key to a task ID, so that repeated requests share one task.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  key       a digest of the caller and its Idempotency-Key
ARGV[2]  request   a digest of the task's name, arguments and options
ARGV[3]  id        the task ID to store, which may belong to any shard
ARGV[4]  kind      "new" before the server enqueues a task with this ID. "final" after the enqueue
                   has returned this ID, which may be that of an existing task with the same unique
                   key. "read" only looks the key up, and ignores `id`.
ARGV[5]  keep_ms   for how long the key is remembered

Returns  the key's record, "<request> <id> <kind>", or nil if a "read" finds none. The first stored
         record is kept, except that "final" replaces "new" for the same request.

The HTTP server may crash between storing a "new" ID and enqueuing the task. So a repeated request
enqueues the task again with the stored ID, which has no effect if the task already exists.

coordq/interfaces/http/idempotency.py parses the stored record by position.
]]
local key = KEYS[1] .. 'http:idempotency:' .. ARG.key
local known = redis.call('GET', key)
if ARG.kind == 'read' then return known end
local is_final = ARG.kind == 'final' and string.match(known or '', '^(%x+) %w+ new$') == ARG.request
if known and not is_final then return known end

local record = ARG.request .. ' ' .. ARG.id .. ' ' .. ARG.kind
redis.call('SET', key, record, 'PX', ARG.keep_ms)
return record
