--[[
jobs/expire_logs: deletes a page of the logs that jobs no longer need; see jobs/lib/review_logs.

KEYS[1]  root      prefix of every key of the shard

Returns  1 if another call may delete more, else 0
]]
--- @import review_logs from jobs/lib/review_logs

-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', KEYS[1] .. 'lease')
-- As with results, a shard keeps logs for a day only while they are few.
local written = tonumber(redis.call('MGET', KEYS[1] .. 'job-logs:written')[1] or 0) or 0
local has_room = written < KEPT_RESULTS.BYTES_MAX
local _, has_more = review_logs(has_room and JOBS.LOG_KEPT_MS or KEPT_RESULTS.PROMISED_MS, false)
return has_more and 1 or 0
