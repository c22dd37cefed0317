--[[
tasks/lib/supersede: keeps an older task from running after a newer task with its unique key.

An enqueue with a UNIQUE_MODE normally replaces the arguments of the key's previous task. If a new
task is created instead, the previous task gets FLAG.SUPERSEDED. A superseded task continues until
it ends, even through retries and waits, but it cannot be requeued afterwards.

With UNIQUE_MODE.KEEP_LAST, the new task also waits for the superseded task to end. It does so
through the limiter once:<digest>, which has a single permit. STRING earlier-call:<digest> holds the
superseded task's ID until that task ends. limits/lib/limit_state treats that task as holding the
permit, even if it is not running.

STRING last-call:<digest> lets the next enqueue find a previous task that no longer holds the unique
key. The string is set for an ended task that could be requeued, and for a task that may outlive its
OPTION.UNIQUE_FOR. It lives as long as the task.

tasks/lib/release_unique_key updates earlier-call and last-call when a task ends.
]]
--- @import add_flag, format_record, has_ended, load_record from tasks/lib/record

-- Sets FLAG.SUPERSEDED on a task, and returns its record, or nil if it has none.
local function mark_superseded(id)
  local task = id and load_record(id)
  if not task then return nil end
  add_flag(task, FLAG.SUPERSEDED)
  redis.call('SET', KEYS[1] .. 't:' .. id, format_record(task), 'KEEPTTL')
  return task
end

-- Sets FLAG.SUPERSEDED on the last task that used a unique key, so that it cannot be requeued. An
-- unfinished task that still holds the key is skipped, because a later enqueue can still replace
-- its arguments.
local function supersede_last_call(digest)
  local id = redis.call('GETDEL', KEYS[1] .. 'last-call:' .. digest)
  if not id then return end
  local is_holder = redis.pcall('GET', KEYS[1] .. 'unique:' .. digest) == id
  local holder = is_holder and load_record(id)
  if not holder or has_ended(holder) then mark_superseded(id) end
end

-- Sets FLAG.SUPERSEDED on the earlier tasks with a unique key. Call this for each accepted enqueue
-- that has a UNIQUE_MODE. `previous_id` is the task that held the key until now, or nil.
local function supersede_earlier_calls(digest, mode, previous_id)
  supersede_last_call(digest)
  local previous = mark_superseded(previous_id)
  if mode ~= UNIQUE_MODE.KEEP_LAST then return end
  -- Define the built-in limit "once", with a concurrency of 1 and no rate. See
  -- limits/lib/limit_state for the format.
  local ONE_AT_ONCE = '0 0 0 '
    .. LIMIT_WINDOW.BUCKET
    .. ' 1 '
    .. LIMIT_POLICY.QUEUE
    .. ' 0 0 {"concurrency":1}'
  redis.call('HSETNX', KEYS[1] .. 'limits', 'once', ONE_AT_ONCE)
  if previous and not has_ended(previous) then
    redis.call('SET', KEYS[1] .. 'earlier-call:' .. digest, previous_id)
  end
end

return {
  supersede_last_call = supersede_last_call,
  supersede_earlier_calls = supersede_earlier_calls,
}
