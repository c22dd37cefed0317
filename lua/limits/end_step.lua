--[[
limits/end_step: releases the limits of a step that has ended or has stopped waiting.
Call it only on shard 0.

The script also records what the step really cost. It can pause a limiter too, for example after an
external API has rejected the step's request.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  ticket    the ID under which the step was waiting for a limit, or "" if there is no wait to
                   cancel; see limits/lib/step_limits
ARGV[2]  permit    the name under which this attempt requested its permit, even if it was never
                   granted
ARGV[3]  fence     the fencing token of the task's claim
ARGV[4]  queue     the task's queue, or "" for a listener
ARGV[5]  spent     a JSON object that maps each limiter to the step's actual cost. This cost
                   replaces the estimate that was reserved.
ARGV[6]  paused    the name of a limiter to pause on all shards, or "" to pause none
ARGV[7]  pause_ms  the length of the pause

Returns  always 1

Repeating the call is safe: the cost is recorded once, and the pause only ends slightly later.
]]
--- @import now from lib/clock
--- @import limits/lib/limit_state as limits
--- @import limits/lib/shared_limits as shared
--- @import limits/lib/step_limits as steps
--- @import flush_changes from tasks/lib/finalize_task
--- @import promote from tasks/lib/promote
--- @import add_markers from tasks/lib/ready_lists

-- This script must work at maxmemory. Redis checks its memory limit only on a script's first write,
-- so begin with a write that needs no memory.
redis.call('PERSIST', KEYS[1] .. 'lease')
local spent = cjson.decode(ARG.spent)
-- Pause first, so that the released permits are not granted to other steps.
if ARG.paused ~= '' then
  limits.pause(ARG.paused, now + ARG.pause_ms)
  shared.spread_pause(ARG.paused, now + ARG.pause_ms)
  -- Do not refund the step's units, even though it spent nothing. The external API rejected the
  -- call, so the API has less quota left than our token bucket shows. A refund would keep the
  -- bucket too full, and cause many more rejections.
  if (limits.get(ARG.paused) or {}).refills and spent[ARG.paused] == 0 then
    spent[ARG.paused] = nil
  end
end
if ARG.ticket ~= '' then steps.finish(ARG.ticket, ARG.fence, {}) end
steps.finish(ARG.permit, ARG.fence, spent)
if limits.next_wake_ms then
  promote()
  -- Wake an idle worker, so that it learns the new due time.
  if ARG.queue ~= '' then add_markers(ARG.queue, '*', 1) end
end
flush_changes()
return 1
