--[[
tasks/list_worker_claims: lists the claims of a worker.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  worker    the worker name
ARGV[2]  cursor    "" to begin, then the cursor from the previous reply, which is "" when done

Returns  {cursor, {claim, ...}}, with each claim as "<task ID>|<fencing token>". If the worker's
         claims change between two pages, a claim may be missed or listed twice.
]]
--- @import count_claims, worker_score from tasks/lib/worker_lease

local PAGE = 1000
local key = KEYS[1] .. 'lease'
local listed = tonumber(ARG.cursor) or 0
local left = count_claims(ARG.worker) - listed
if left <= 0 then return { '', {} } end
-- Read by rank, because an offset in a range of scores is skipped one member at a time.
local first = redis.call('ZCOUNT', key, '-inf', '(' .. worker_score(ARG.worker)) + listed
local claims = redis.call('ZRANGE', key, first, first + math.min(left, PAGE) - 1)
return { left > PAGE and string.format('%d', listed + PAGE) or '', claims }
