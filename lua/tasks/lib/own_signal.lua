--[[
tasks/lib/own_signal: sends one task a signal from coordq itself, such as the answer to a question.

The names are listed in OWN_SIGNAL. If the task does not wait yet, the signal is kept in its
checkpoint, where tasks/lib/signal_queue finds it.
]]
--- @import write_events from lib/event
--- @import is_on_other_shard, send_to_shard from shards/lib/outbox
--- @import write_flag from tasks/lib/needs
--- @import write_counters from tasks/lib/queue
--- @import load_record from tasks/lib/record
--- @import tasks/lib/suspend as waits
--- @import open_conditions from tasks/lib/wait_conditions

-- Sends the JSON `value` to the task `id`. The caller must not hold an unsaved copy of its record.
local function send_own_signal(id, name, value)
  if is_on_other_shard(id) then return send_to_shard(id, 'own-signal', id, name, value) end
  local task = load_record(id)
  if not task or task.state == STATE.SUCCEEDED or task.state == STATE.CANCELLED then return end
  local wait = waits.get(task)
  local condition = open_conditions(task, wait, 'signal', name)[1]
  if not condition then
    redis.call('HSETNX', KEYS[1] .. 'checkpoint:' .. id, name, value)
    return write_flag(task, FLAG.HAS_CHECKPOINT)
  end
  waits.answer(task, wait, condition, '{"value":' .. value .. '}')
  write_counters()
  write_events()
end

return { send_own_signal = send_own_signal }
