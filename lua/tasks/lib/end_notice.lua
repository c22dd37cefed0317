--[[
tasks/lib/end_notice: creates the task that calls an agent's on_end hooks for a task that has ended.

The task that calls the hooks is the *end notice*. It is created if the ended task has a header that
names the agent; see coordq/work/tasks/end_notices.py.

The notice is an ordinary task, so it has a lease and retries. It has its own queue, so it is not
affected if the application's queues are paused, purged or full. It is never rejected.

The ended task's record is retained until the notice has succeeded. The ended task may be retried
meanwhile, so the notice's arguments also say how it had ended.
]]
--- @import now, now_text from lib/clock
--- @import add_event from lib/event
--- @import spend_work from lib/work
--- @import encode_ms, make_ready from tasks/lib/make_ready
--- @import add_need from tasks/lib/needs
--- @import change_counter from tasks/lib/queue
--- @import parse_record from tasks/lib/record

-- Returns an unused task ID, built by replacing the timestamp in `id` with the current time.
local function new_notice_id(id)
  local AFTER_TIME = 10
  local ms = now - 1
  local notice_id
  repeat
    ms = ms + 1
    notice_id = encode_ms(ms) .. string.sub(id, AFTER_TIME)
  until notice_id ~= id and redis.call('EXISTS', KEYS[1] .. 't:' .. notice_id) == 0
  return notice_id
end

-- Enqueues the task that calls the on_end hooks for `task`. `task` must be in its final state, but
-- is not stored yet. `outcome` is its result or error, as it appears in the record.
local function add_end_notice(task, outcome)
  local _, name_end = string.find(task.options, END_NOTICE.HEADER, 1, true)
  -- Read the agent's name from the percent-encoded header, up to the closing quote (%22).
  local quoted_agent = string.match(task.options, '^([%w_.%%-]-)%%22', name_end + 1)
  if not quoted_agent then return end
  local requirement = '+only-for:' .. string.gsub(quoted_agent, '%%3A', ':')
  local spec = table.concat({
    END_NOTICE.QUEUE,
    END_NOTICE.NAME,
    OPTION.REQUIREMENT .. '=' .. requirement,
    OPTION.RESULT_TTL .. '=5',
  }, ' ')
  local args = string.format(
    '{"task":"%s","state":"%s","version":%d,"attempt":%d,"ended_ms":%s,"outcome":%s}',
    task.id,
    task.state,
    task.version,
    task.attempt,
    now_text,
    cjson.encode(outcome or '')
  )
  local notice = parse_record(STATE.READY .. '1\n' .. spec .. '\n' .. args)
  notice.id = new_notice_id(task.id)

  -- Keep the ended task's record until the hooks have run. add_need also stores the record of
  -- `notice`, so no separate SET is needed.
  add_need(notice, task.id, NEEDED_AS.RECORD_ONLY, task)
  make_ready(notice)
  change_counter(notice.queue, 'enqueued', 1)
  add_event(notice.id, 'ready', notice)
  spend_work(WORK.PER_TRANSITION)
end

return { add_end_notice = add_end_notice }
