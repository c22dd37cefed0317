--[[
tasks/read_output: returns the new output of tasks, or subscribes to it if there is none yet.

KEYS[1]  root         prefix of every key of the shard

ARGV[1]  reply_to     the name of the stream (output-wakeups:<name>) on which the caller waits for
                      new output; see tasks/lib/output_readers
ARGV[2...] positions  up to 50 tasks to read, with six arguments for each:
         id        the task ID
         position  the number of the last item that was read, see tasks/emit
         state     the `state` from the previous reply, or "" at first
         spawned   the `spawned` from the previous reply, or -1 to ignore child tasks
         run       the `run` of the last item read, see tasks/emit; "" if it has none
         log       -1 for the task's output. Otherwise `id` is a job, and this shard's part of its
                   log is read, whose state is never an end; see jobs/lib/log

Returns  a list with one page for each task. The list ends early at about 256 KiB.
         page      {state, spawned, {entry, ...}, read_us}, or {} if nothing is new. In that case,
                   the caller is woken at the next change
         entry     "<items>\n<about>", see tasks/emit. The first may begin before `position`
         read_us   the time in microseconds if the page has all entries until now, or else 0
         state     one of STATES.ENDED: the task has ended, and these are its last items
                   STATE.RUNNING: the task has not ended, or has more items
                   "missing": there is no such task
                   "gap": the item after `position` was deleted
                   "deleted": the whole output was deleted to free memory
                   "undone": the item at `position` is gone or differs, as after a failover
         spawned   a number that changes when the task spawns a child

The script sets FLAG.HAS_OUTPUT on an unfinished task, so that readers are woken when the task ends
or spawns a child. Subscribing is a write, so a read-only Redis user has to poll instead.
]]
--- @import now_us from lib/clock
--- @import add_flag, has_ended, has_flag, load_record, save_record from tasks/lib/record

-- The number of entries that one XRANGE reads. The reply's size is checked only between these
-- reads, so a small number keeps the reply from growing far beyond LENGTH.PAGE.
-- With fewer than four, a read could find only two markers and an entry that was already read.
local SLICE = 4
-- A job's log has no markers, but its messages can be much larger than chunks.
local LOG_SLICE = 2
-- The maximum number of XRANGE calls for one reader position.
local SLICES_MAX = 64
local READERS_TTL_MS = 60000
local bytes_left = LENGTH.PAGE
-- Check whether the Redis user may write. If the server lacks acl_check_cmd, assume that it may.
local may_write = not redis.acl_check_cmd or redis.acl_check_cmd('PERSIST', KEYS[1] .. 'lease')
-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
if may_write then redis.call('PERSIST', KEYS[1] .. 'lease') end

-- Returns the entries from the one that has the item `position` on, as {last item, items}. Also
-- returns whether they reach the end of the output. Returns nil if the key has another type.
local function read_entries(key, position, slice_size)
  local entries = {}
  local start = string.format('%d', position)
  for _ = 1, SLICES_MAX do
    local slice = redis.pcall('XRANGE', key, start, '+', 'COUNT', slice_size)
    if slice.err then return nil end
    for _, entry in ipairs(slice) do
      local last, items = tonumber(string.match(entry[1], '^%d+')), entry[2][2]
      local about = entry[2][4] or ''
      if items ~= '' then entries[#entries + 1] = { last, items .. '\n' .. about } end
      -- Count 128 extra bytes for each entry, so that the size limit also caps the number of tiny
      -- entries in a reply.
      bytes_left = bytes_left - #items - #about - 128
      start = '(' .. entry[1]
    end
    if #slice < slice_size then return entries, true end
    if bytes_left <= 0 then break end
  end
  return entries, false
end

-- Returns "gap" or "undone" if a reader cannot continue at `position`. `entry` is the first entry
-- that does not end before that position.
local function problem_at(position, run, entry)
  if not entry then return position > 0 and 'undone' end
  local first, entry_run = string.match(entry[2], '^%[(%d+),"(%w*)"')
  first = tonumber(first) or 0
  if first > position + 1 then return 'gap' end
  return first <= position and run ~= '' and run ~= entry_run and 'undone'
end

-- Returns a state, the entries after `position`, and whether they reach the end of the stream.
local function read_new_items(key, position, run, slice_size)
  local entries, is_complete = read_entries(key, position, slice_size)
  local problem = not entries and 'gap' or problem_at(position, run, entries[1])
  if problem then return problem, {} end
  local items = {}
  for _, entry in ipairs(entries) do
    if entry[1] > position then items[#items + 1] = entry[2] end
  end
  return STATE.RUNNING, items, is_complete
end

-- Like read_new_items, but for a task's output. The state tells whether the task has ended.
local function read_task_items(task, position, run)
  if has_flag(task, FLAG.OUTPUT_DELETED) then return 'deleted', {} end
  local state, items, is_complete =
    read_new_items(KEYS[1] .. 'output:' .. task.id, position, run, SLICE)
  if state ~= STATE.RUNNING then return state, items end
  local is_over = has_ended(task)
  if may_write and not is_over and not has_flag(task, FLAG.HAS_OUTPUT) then
    add_flag(task, FLAG.HAS_OUTPUT)
    save_record(task)
  end
  bytes_left = bytes_left - #task.text
  return is_over and is_complete and task.state or state, items, is_complete
end

-- Detects new children by counting the fields of a HASH. ctx.continue_as_new empties the HASH, and
-- records the number of deleted fields in `forgotten`. Add that number, so that the count never
-- decreases; see journal/lib/continue.
local function count_spawned(id)
  local key = KEYS[1] .. 'spawned:' .. id
  local of_earlier_rounds = tonumber(redis.pcall('HGET', key, 'forgotten')) or 0
  return of_earlier_rounds + (tonumber(redis.pcall('HLEN', key)) or 0)
end

local function read_page(id, position, known_state, known_spawned, run, is_log)
  local task = not is_log and load_record(id)
  local state = 'missing'
  local spawned = known_spawned
  local items = {}
  local is_complete = true
  if is_log then
    state, items, is_complete =
      read_new_items(KEYS[1] .. 'job-log:' .. id, position, run, LOG_SLICE)
  elseif task then
    state, items, is_complete = read_task_items(task, position, run)
    local is_lost = state == 'gap' or state == 'undone' or state == 'deleted'
    if is_lost then return { state, spawned, items, 0 } end
    if spawned >= 0 then spawned = count_spawned(id) end
  end
  local has_news = #items > 0 or state ~= known_state or spawned ~= known_spawned
  if has_news then return { state, spawned, items, is_complete and now_us or 0 } end
  if may_write then
    redis.pcall('SADD', KEYS[1] .. 'output-readers:' .. id, ARG.reply_to)
    redis.call('PEXPIRE', KEYS[1] .. 'output-readers:' .. id, READERS_TTL_MS)
  end
  return {}
end

local pages = {}
for at = ARG_INDEX.positions, #ARGV, 6 do
  local id, position, state, spawned, run, log = unpack(ARGV, at, at + 5)
  pages[#pages + 1] = read_page(id, tonumber(position), state, tonumber(spawned), run, log ~= '-1')
  if bytes_left <= 0 then break end
end
return pages
