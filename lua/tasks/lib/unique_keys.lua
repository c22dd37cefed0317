--[[
tasks/lib/unique_keys: decides who holds a unique key, for tasks/lib/admission.

STRING unique:<digest> stores the ID of the task that holds the key, the *holder*. With
OPTION.UNIQUE_FOR, the key has a TTL. Otherwise tasks/lib/release_unique_key deletes it when the
holder ends.

The digest covers the task name, the tenant and the user's key. The client computes it, because the
digest also determines the shard.

An enqueue may replace the holder's arguments instead of creating its own task <id>. STRING
replaced:<id> records this, so that a retry of the enqueue does nothing. The value is the holder's
ID, followed by the enqueue's OPTION.CONTENT_DIGEST if it has one.

STRING newest-call:<digest> stores the greatest ID among the accepted enqueues with a UNIQUE_MODE.
IDs sort by time, so a *late* enqueue, which was stored and is sent only now, can be dropped if a
newer one has overtaken it. The string lives for a day, or for an hour after the task has ended.
]]
--- @import now from lib/clock
--- @import task_bytes from tasks/lib/make_ready
--- @import has_ended, has_flag, load_record, option from tasks/lib/record
--- @import replace_task from tasks/lib/replace_task
--- @import supersede_earlier_calls from tasks/lib/supersede

local unique_keys = {}
-- Maps the digest of each unique key assigned in this call to the key's task, as {id, queue,
-- size, can_be_replaced, call}. unique_keys.take adds the fields `candidate` and `previous`, and
-- unique_keys.replace adds `replacement`. `digests` lists the same keys in order.
local granted, digests = {}, {}
-- The replaced:<id> keys to write, which keep a retried enqueue from replacing a task again.
local receipts = {}

-- Discards the decisions that have not been written.
function unique_keys.reset()
  granted, digests, receipts = {}, {}, {}
end

local function key_of(digest)
  return KEYS[1] .. 'unique:' .. digest
end

local function spec_option(candidate, letter)
  return option({ options = candidate.stored_spec }, letter)
end

-- Returns whether a newer enqueue may replace a task's arguments. The task must be ready or
-- scheduled. It must also have no journal or checkpoint, because that progress would belong to
-- the old arguments.
local function can_be_replaced(task)
  if task.state ~= STATE.READY and task.state ~= STATE.SCHEDULED then return false end
  local journal, checkpoint = KEYS[1] .. 'journal:' .. task.id, KEYS[1] .. 'checkpoint:' .. task.id
  return redis.call('EXISTS', journal, checkpoint) == 0
end

-- Returns whether a task is being cancelled, and will free its unique key as soon as it has
-- stopped.
local function is_leaving(task)
  return has_flag(task, FLAG.CANCEL_REQUESTED) and not option(task, OPTION.UNIQUE_FOR)
end

local function load_holder(candidate, own_id)
  local key = key_of(candidate.unique)
  local id = redis.call('GET', key)
  if not id or id == own_id then return nil end
  local task = load_record(id)
  -- Never treat another tenant's task as a duplicate. The digest should include the tenant, but a
  -- client in another language may have left it out.
  if task and option(task, OPTION.TENANT) ~= spec_option(candidate, OPTION.TENANT) then
    return nil
  end
  if not task or has_ended(task) then
    local is_held_for_a_time = redis.call('PTTL', key) > 0
    return is_held_for_a_time and { id = id } or nil
  end
  if candidate.mode == '' or not can_be_replaced(task) then
    return { id = id, is_leaving = is_leaving(task) }
  end
  return { id = id, queue = task.queue, size = task_bytes(task), can_be_replaced = true }
end

-- Returns the greatest ID among the key's accepted enqueues with a UNIQUE_MODE, or "".
local function newest_call(digest)
  local call = granted[digest] and granted[digest].call
  return call or redis.call('GET', KEYS[1] .. 'newest-call:' .. digest) or ''
end

-- Returns the task that holds the unique key that a new task asks for, or nil. The second result
-- says what to do:
-- - "refuse": the new task is a duplicate
-- - "replace": the holder gets the new task's arguments and options
-- - nil: the new task gets the key
function unique_keys.find_holder(candidate, id)
  local holder = granted[candidate.unique] or load_holder(candidate, id)
  if candidate.late_call and candidate.late_call <= newest_call(candidate.unique) then
    return holder or { id = newest_call(candidate.unique) }, 'refuse'
  end
  if not holder then return nil end
  if candidate.mode == '' then return holder, 'refuse' end
  if holder.can_be_replaced then return holder, 'replace' end
  if candidate.mode == UNIQUE_MODE.REPLACE then return holder, 'refuse' end
  return holder, nil
end

-- Returns the enqueue's reply for a task that is rejected because `holder` already has the unique
-- key. The reply is an ENQUEUED code followed by the holder's ID.
function unique_keys.refusal(candidate, holder)
  local is_error = holder.is_leaving and candidate.is_enqueue
  return (is_error and ENQUEUED.HOLDER_CANCELLED or ENQUEUED.DUPLICATE) .. holder.id
end

local function grant(candidate, id, holder, size)
  if candidate.mode ~= '' then
    local call, newest = candidate.late_call or id, newest_call(candidate.unique)
    holder.call = call > newest and call or newest
  end
  if not granted[candidate.unique] then digests[#digests + 1] = candidate.unique end
  granted[candidate.unique] = holder
  holder.queue = candidate.queue
  holder.size = size
end

-- Assigns a unique key to the task `id`. `previous` is the task that held the key until now, or
-- nil.
function unique_keys.take(candidate, id, size, previous)
  local holder = { id = id, can_be_replaced = true, candidate = candidate, previous = previous }
  grant(candidate, id, holder, size)
end

-- Records that `holder`, the task with the unique key, gets the arguments and options of the new
-- task `id`. If a batch replaces the same holder several times, only the last replacement is
-- written.
function unique_keys.replace(holder, candidate, id, size, args)
  grant(candidate, id, holder, size)
  holder.replacement = { candidate = candidate, args = args }
  receipts[KEYS[1] .. 'replaced:' .. id] = holder.id .. (candidate.digest or '')
end

local function write_key(digest, holder)
  local candidate = holder.candidate
  local key = key_of(digest)
  local unique_ms = spec_option(candidate, OPTION.UNIQUE_FOR)
  if not candidate.has_ended then
    redis.call('SET', key, holder.id)
    if unique_ms then redis.call('PEXPIRE', key, unique_ms) end
  else
    -- Give the key to the requeued task without restarting the TTL, because OPTION.UNIQUE_FOR
    -- counts from the original enqueue. If that period is already over, the task holds the key
    -- only until the task ends.
    redis.call('SET', key, holder.id, 'KEEPTTL')
    local enqueued_ms = tonumber(string.sub(holder.id, 1, LENGTH.TIME), 32)
    local left_ms = unique_ms and enqueued_ms + tonumber(unique_ms) - now or 0
    if candidate.was_cancelled and left_ms > 0 and redis.call('PTTL', key) < 0 then
      -- Restore the expiry, because the cancellation deleted the key.
      redis.call('PEXPIRE', key, string.format('%d', left_ms))
    end
    redis.call('DEL', KEYS[1] .. 'last-call:' .. digest)
  end
end

local function write_holder(digest, holder)
  local replacement = holder.replacement
  if holder.candidate then write_key(digest, holder) end
  local candidate = (replacement or holder).candidate
  local mode = candidate.mode
  if mode ~= '' then
    supersede_earlier_calls(digest, mode, holder.previous and holder.previous.id)
  end
  if holder.call then
    local DAY_MS = '86400000'
    redis.call('SET', KEYS[1] .. 'newest-call:' .. digest, holder.call, 'PX', DAY_MS)
  end
  if spec_option(candidate, OPTION.UNIQUE_MODE) and spec_option(candidate, OPTION.UNIQUE_FOR) then
    -- Also store the task's ID under last-call:<digest>. The next enqueue can then find the task
    -- even if the unique key expires before the task ends; see tasks/lib/supersede.
    redis.call('SET', KEYS[1] .. 'last-call:' .. digest, holder.id)
  end
  if replacement then replace_task(holder.id, replacement.candidate, replacement.args) end
end

function unique_keys.write()
  -- Write the replaced:<id> keys first, so that the script fails if Redis is out of memory. Redis
  -- rejects a script only if its first write needs memory.
  for key, value in pairs(receipts) do
    redis.call('SET', key, value, 'PX', REPEAT.WINDOW_MS)
  end
  for _, digest in ipairs(digests) do
    write_holder(digest, granted[digest])
  end
end

return unique_keys
