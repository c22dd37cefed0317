--[[
tasks/lib/promote: handles what is due: delayed tasks become ready, timeouts end tasks.

Members of ZSET due, scored in milliseconds:
  <id>      a delayed or retried task becomes ready
  x<id>     its queue timeout ends
  y<id>     its total timeout ends
  z<id>     its wait ends
  w<id>     the next edges of its wait for tasks are added or removed, see tasks/lib/suspend
  h<id>     it loses the limit slots that it kept for a restart
  g<id>     its permit is checked, see limits/lib/shared_limits
  o<id>     it asks other shards again for the tasks that it waits for, see shards/lib/remote_waits
  v<id><id> a long search for a cycle goes on, see flows/lib/cycle
  l<slot>   tasks that wait for a limit may run
  e<id>     the next edges of an ended task are fired, see flows/lib/propagate_completion
  c<id>     tasks that it did not wait for are cancelled, see flows/lib/edge_rules
  r<flow>   a retry goes on that no client drives, see flows/lib/retry_flow
  f<flow>   the cancel of a flow goes on, see flows/cancel
  s<id>     tasks that it spawned or needed are cancelled or released, or it expires, see tasks/lib/retention

Every claim handles as many as lib/work allows, and the supervisor does the same when nobody claims. Returns when
the next one is due, or nil, and how many were handled.
]]
--- @include tasks/lib/suspend
--- @include tasks/lib/cancel
-- Returns how many members were handled.
local function run_due()
  local WORK_MIN = 10 * WORK.PER_TRANSITION -- also after outcomes that have left no work
  set_work_left(math.max(work_left, WORK_MIN))

  local function promote_one(task)
    if task.options ~= '' and option(task, OPTION.WAITS_FOR) then -- a step that only had to wait
      remove_from_backlog(task)
      return end_task(task, STATE.SUCCEEDED, 'null', '')
    end
    task.state, task.version, task.since = 'q', task.version + 1, now
    redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task))
    change_counter(task.queue, 'scheduled', -1)
    change_counter(task.queue, 'bytes', -task_bytes(task))
    make_ready(task)
    add_event(task.id, 'ready', task)
  end

  local function expire_in_queue(task)
    if (task.state ~= STATE.READY and task.state ~= STATE.SCHEDULED) or task.attempt > 0 then
      return
    end
    remove_from_backlog(task)
    end_task(
      task,
      STATE.FAILED,
      reason_json('expired', 'no worker started it within its queue timeout'),
      'expired'
    )
  end

  -- A handler that waits is resumed with a timeout; a step that only waits fails.
  local function time_out_wait(task)
    if task.state == STATE.SUSPENDED and option(task, OPTION.WAITS_FOR) then
      remove_from_backlog(task)
      return end_task(task, STATE.FAILED, reason_json('timeout', 'its wait timed out'), 'timeout')
    end
    get_waits().time_out(task)
  end

  local function fail_for_cycle(task, path)
    if not path then return end
    remove_from_backlog(task)
    end_task(task, STATE.FAILED, cjson.encode(get_waits().cycle_error(path)), 'dependency-cycle')
  end

  local function pass_total_timeout(task)
    if string.find('qdwp', task.state, 1, true) then
      remove_from_backlog(task)
      end_task(task, STATE.FAILED, reason_json('deadline', 'its total timeout passed'), 'deadline')
    elseif task.state == STATE.RUNNING then
      task.flags = (task.flags == FLAG.NONE and '' or task.flags) .. 'k'
      redis.call('SET', KEYS[1] .. 't:' .. task.id, format_record(task))
      request_cancel(task, 'deadline')
    end
  end

  -- Cancels a page of the tasks that this one did not wait for.
  local function cancel_unneeded(id)
    local key = KEYS[1] .. 'pending-parents:' .. id
    local facts = redis.call('HMGET', key, 'rivals', 'called')
    local unneeded, first = facts[1] or '', tonumber(facts[2] or 0) or 0
    local last = math.min(first + math.ceil(work_left / WORK.PER_TRANSITION), #unneeded / 22)
    for at = first, last - 1 do
      local task = load_record(string.sub(unneeded, 22 * at + 1, 22 * at + 22))
      spend_work(WORK.PER_TRANSITION)
      if task and not string.find('sfc', task.state, 1, true) then
        cancel_task(task, 'task ' .. id .. ' did not wait for it')
      end
    end
    if last * 22 >= #unneeded then return end
    redis.call('HSET', key, 'called', last)
    redis.call('ZADD', KEYS[1] .. 'due', now, DUE.CANCEL_PARENTS .. id)
  end

  local function handle(member)
    local id, kind = string.sub(member, -22), string.match(member, '^%l') or '' -- ids begin with a digit
    local task = load_record(id)
    if kind == 'l' then
      get_limits().handle_due(string.sub(member, 2))
    elseif kind == 'g' then
      get_limits().shared().check_permit(id)
    elseif kind == 'o' then
      get_waits().check_remote(id, task)
    elseif kind == 'v' then
      local is_waiting = task and string.find('wp', task.state, 1, true) or is_on_other_shard(id)
      fail_for_cycle(
        task,
        get_waits().continue_long_search(
          string.sub(member, 2),
          is_waiting,
          get_waits().probe_sender
        )
      )
    elseif kind == 'c' then
      cancel_unneeded(id)
    elseif kind == 'r' then
      get_flows().continue_retry(id)
    elseif kind == 'f' then
      get_flows().continue_cancel(id)
    elseif kind == 's' then
      get_retention().review(id)
    elseif kind == 'e' then
      get_flows().propagate({ get_flows().resume(id, task) })
    elseif task then
      if kind == 'x' then
        expire_in_queue(task)
      elseif kind == 'y' then
        pass_total_timeout(task)
      elseif kind == 'z' then
        time_out_wait(task)
      elseif kind == 'w' then
        fail_for_cycle(task, get_waits().next_page(task))
      elseif kind == 'h' then
        get_limits().stop_keeping(task)
      elseif task.state == STATE.SCHEDULED then
        promote_one(task)
      end
    elseif kind == '' or kind == 'z' then
      add_unreadable_dead_letter(id)
    end
  end

  local members = redis.call(
    'ZRANGEBYSCORE',
    KEYS[1] .. 'due',
    '-inf',
    now,
    'LIMIT',
    0,
    math.ceil(work_left / WORK.PER_TRANSITION)
  )
  for handled, member in ipairs(members) do
    -- an earlier member may have removed it
    if redis.call('ZREM', KEYS[1] .. 'due', member) == 1 then handle(member) end
    propagate_completions()
    spend_work(WORK.PER_TRANSITION)
    if work_left <= 0 then return handled end
  end
  return #members
end

local function promote()
  local next_due = redis.call('ZRANGE', KEYS[1] .. 'due', 0, 0, 'WITHSCORES')
  if not next_due[2] or tonumber(next_due[2]) > now then return tonumber(next_due[2]), 0 end
  local taken = run_due()
  next_due = redis.call('ZRANGE', KEYS[1] .. 'due', 0, 0, 'WITHSCORES')
  return tonumber(next_due[2]), taken
end
