--[[
jobs/delete_log: deletes what this shard stores for the stream of a job; see jobs/lib/log.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  job       the job's ID

Returns  1 if there was a log, else 0
]]
redis.call('ZREM', KEYS[1] .. 'job-logs', ARG.job)
redis.call('UNLINK', KEYS[1] .. 'job-messages:' .. ARG.job)
return redis.call('UNLINK', KEYS[1] .. 'job-log:' .. ARG.job)
