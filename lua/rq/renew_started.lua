--[[
rq/renew_started: keeps RQ from giving up on started jobs that wait to run again.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  jobs      prefix of RQ's job keys
ARGV[2]  started   RQ's key of a queue's started registry

Returns  how many entries were renewed; call again if that is above 0

RQ marks a job as failed when the job's entry in the started registry expires. To prevent that, the
script checks up to 200 entries that expire within 30 s. If the job's coordq task is ready or
running, the entry is renewed for 90 s.
]]
--- @import now from lib/clock
--- @import load_record from tasks/lib/record

local now_s = math.floor(now / 1000)
local renewed = 0
for _, entry in ipairs(redis.call('ZRANGEBYSCORE', ARG.started, 0, now_s + 30, 'LIMIT', 0, 200)) do
  local id = redis.pcall('HGET', ARG.jobs .. string.match(entry, '^[^:]*'), 'coordq_task')
  local task = type(id) == 'string' and load_record(id)
  if task and (task.state == STATE.READY or task.state == STATE.RUNNING) then
    renewed = renewed + redis.call('ZADD', ARG.started, 'XX', 'CH', now_s + 90, entry)
  end
end
return renewed
