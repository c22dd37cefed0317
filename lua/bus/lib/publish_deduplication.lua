--[[
bus/lib/publish_deduplication: records a handler's messages, so that retries add no duplicates.

The *owner* of a message is the task or listener that publishes it. Each owner has a HASH on the
channel's shard, with up to 100,000 fields. The field m:<message id> stores the reply of
bus/publish, which a retry gets instead of publishing again.

For a listener the owner is "=<digest>", and the hash is bus:listener-nonces:<owner>. It expires a
week after it was created, or five minutes after a call of bus/expire_nonces.

For a task the owner is its id, and the hash is spawned:<id> (see journal/lib/spawn), which
tasks/lib/retention deletes. If the task lives on another shard, its cleanup must find the hash on
this shard. So the ID of its first message is sent to the task's shard, in a `published` outbox
message (see shards/lib/outbox).
]]
--- @import is_on_other_shard, send_to_shard from shards/lib/outbox
--- @import add_flag, format_record, has_flag, load_record from tasks/lib/record

-- Arranges for tasks/lib/retention to delete a task's deduplication hash. Returns false if the task
-- is gone, has succeeded or was cancelled.
local function link_to_task(task_id, message_id)
  if is_on_other_shard(task_id) then
    send_to_shard(task_id, 'published', task_id, message_id)
  else
    local task = load_record(task_id)
    if not task or task.state == STATE.SUCCEEDED or task.state == STATE.CANCELLED then
      return false
    end
    if not has_flag(task, FLAG.NEEDS_OTHERS) then
      add_flag(task, FLAG.NEEDS_OTHERS)
      redis.call('SET', KEYS[1] .. 't:' .. task_id, format_record(task), 'KEEPTTL')
    end
  end
  return true
end

local function is_listener(owner)
  return string.sub(owner, 1, 1) == '='
end

local function nonces_key(owner)
  return KEYS[1] .. (is_listener(owner) and 'bus:listener-nonces:' or 'spawned:') .. owner
end

local function find_handler_nonce(owner, message_id)
  return redis.call('HGET', nonces_key(owner), 'm:' .. message_id)
end

-- Stores the reply of a publish, so that a retry of the handler does not publish again.
--
-- Returns true if the reply is sure to be kept for five minutes. If it returns false, the caller
-- must store a copy for that long. It always returns false if `owner` is a task, because the task's
-- hash may be deleted as soon as the task succeeds.
local function save_handler_nonce(owner, message_id, reply)
  local FIELDS_MAX = 100000
  local LISTENER_MS = 604800000
  local key = nonces_key(owner)
  local fields = redis.call('HLEN', key)
  if fields >= FIELDS_MAX then return false end
  if fields == 0 and not is_listener(owner) and not link_to_task(owner, message_id) then
    return false
  end
  redis.call('HSET', key, 'm:' .. message_id, reply)
  if fields == 0 and is_listener(owner) then redis.call('PEXPIRE', key, LISTENER_MS) end
  return is_listener(owner)
end

return { find_handler_nonce = find_handler_nonce, save_handler_nonce = save_handler_nonce }
