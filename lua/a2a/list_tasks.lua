--[[
a2a/list_tasks: lists the tasks that one A2A caller has started at an agent, with their states.

Each call returns a page of about 100 tasks.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  owner     a digest of the agent and the caller, as passed to a2a/reserve_task
ARGV[2]  cursor    the ZSCAN cursor; "0" for the first page

Returns  the next cursor, followed by a row for each task:
         {cursor, {id, name, context, state, version, since_ms, wait}, ...}
         cursor    "0" after the last page; a task may be on several pages
         context   the context ID, or "" if the message had none
         since_ms  when the task last changed its state, or 0 if it never has
         wait      what the task is waiting for (see tasks/lib/suspend), or "" if it is not
                   suspended

The script reads only the start of each record, so large results cost nothing. Tasks that are gone
or unreadable are left out.
]]
--- @import load_head from tasks/lib/record

local page = redis.call('ZSCAN', KEYS[1] .. 'a2a:tasks:' .. ARG.owner, ARG.cursor, 'COUNT', 100)
local reply = { page[1] }
for at = 1, #page[2], 2 do
  local id = string.sub(page[2][at], 1, LENGTH.ID)
  local context = string.sub(page[2][at], LENGTH.ID + 1)
  local task = load_head(id)
  if task then
    local wait = task.state == STATE.SUSPENDED
      and redis.pcall('HGET', KEYS[1] .. 'checkpoint:' .. id, 'wait')
    local version = string.format('%d', task.version)
    reply[#reply + 1] = {
      id,
      task.name,
      context,
      task.state,
      version,
      task.since,
      type(wait) == 'string' and wait or '',
    }
  end
end
return reply
