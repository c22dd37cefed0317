--[[
tasks/read_output: returns what is new in the output of tasks, or asks for a message when there is something.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  mailbox   a LIST mailbox:<name> that the caller reads with BLPOP, see tasks/lib/output_readers
ARGV[2...]         what readers know, at most 100 times:
         id        the task
         position  the number of the last item that was read, see tasks/emit
         state     as it was last returned, or ""
         spawned   as it was last returned; -1 if children do not matter

Returns  {page, ...}  for the first of them, up to about 256 KiB. A page is {} when nothing is new, and the mailbox
         then gets the id after the next change. Otherwise it is {state, spawned, {item, ...}}:
         state     s, f or c: it has ended, and these are its last items | r it has not, or has more items |
                   missing | gap: the item after `position` was deleted, or the output is shorter than that
         spawned   a number that changes when the task spawns a child

The record of an unfinished task gets the flag f, so that its end and its spawns wake the readers. A user who only reads polls.
]]
--- @include tasks/lib/record
--- @include lib/sizes
local SLICE, SLICES_MAX, READERS_TTL_MS = 4, 64, 60000
local bytes_left = PAGE_BYTES
local may_write = not redis.acl_check_cmd or redis.acl_check_cmd('PERSIST', KEYS[1] .. 'lease')
-- first, as Redis allows it at maxmemory: output can be read when Redis is full
if may_write then redis.call('PERSIST', KEYS[1] .. 'lease') end

local function read_items(key, position, last)
  local items = {}
  for _ = 1, SLICES_MAX do
    local numbers = {}
    for number = position + #items + 1, math.min(last, position + #items + SLICE) do
      numbers[#numbers + 1] = number
    end
    if #numbers == 0 or bytes_left <= 0 then break end
    for _, item in ipairs(redis.call('HMGET', key, unpack(numbers))) do
      items[#items + 1], bytes_left = item or '', bytes_left - #(item or '') - 128
    end
  end
  return items
end

local function read_page(id, position, known_state, known_spawned)
  local task, key = load_record(id), KEYS[1] .. 'output:' .. id
  local state, spawned, items = 'missing', known_spawned, {}
  if task then
    local range = redis.pcall('HMGET', key, 'deleted', 'last')
    local last = tonumber(range[2]) or 0
    if range.err or position < (tonumber(range[1]) or 0) or position > last then
      return { 'gap', spawned, items }
    end
    local has_ended = string.find('sfc', task.state, 1, true)
    if may_write and not has_ended and not has_flag(task, FLAG.HAS_OUTPUT) then
      add_flag(task, FLAG.HAS_OUTPUT)
      redis.call('SET', KEYS[1] .. 't:' .. id, format_record(task))
    end
    items, bytes_left = read_items(key, position, last), bytes_left - #task.text
    state = has_ended and position + #items == last and task.state or 'r'
    if spawned >= 0 then
      spawned = tonumber(redis.pcall('HLEN', KEYS[1] .. 'spawned:' .. id)) or 0
    end
  end
  if #items > 0 or state ~= known_state or spawned ~= known_spawned then
    return { state, spawned, items }
  end
  if not may_write then return {} end
  redis.pcall('SADD', KEYS[1] .. 'output-readers:' .. id, ARG.mailbox)
  redis.call('PEXPIRE', KEYS[1] .. 'output-readers:' .. id, READERS_TTL_MS)
  return {}
end

local pages = {}
for at = 2, #ARGV, 4 do
  pages[#pages + 1] =
    read_page(ARGV[at], tonumber(ARGV[at + 1]), ARGV[at + 2], tonumber(ARGV[at + 3]))
  if bytes_left <= 0 then break end
end
return pages
