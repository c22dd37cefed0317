--[[
tasks/count_tasks: returns the sizes of the shard's task indexes, across all queues.

KEYS[1]  root      prefix of every key of the shard

Returns  the counts {running, due, dead, ended, held}

`due` counts timers, not tasks: besides scheduled tasks, ZSET due has timeouts and other DUE
members. `ended` counts the tasks in the history.
]]
--- @import HISTORY_KEY, measure_page, read_history_totals, read_page from history/lib/pages

return {
  redis.call('ZCARD', KEYS[1] .. 'lease'),
  redis.call('ZCARD', KEYS[1] .. 'due'),
  redis.call('ZCARD', KEYS[1] .. 'dead'),
  read_history_totals().tasks + measure_page(read_page(HISTORY_KEY)),
  redis.call('ZCARD', KEYS[1] .. 'held'),
}
