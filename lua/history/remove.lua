--[[
history/remove: removes tasks from one page of the history; see history/lib/pages.

KEYS[1]  root      prefix of every key of the shard

ARGV[1]  page      the page's member in ZSET task-history:pages, or "" for the newest page
ARGV[2...] ids     the IDs of the tasks

Returns  always 1. Nothing is changed if there is no such member any more
]]
--- @import HISTORY_KEY, page_key, parse_page_entry, read_page from history/lib/pages

-- This no-op write lets the script run even when Redis is out of memory. Redis rejects a script
-- only if its first write needs memory, and PERSIST needs none.
redis.call('PERSIST', KEYS[1] .. 'lease')
local index = HISTORY_KEY .. ':pages'
local closed = parse_page_entry(ARG.page)
local score = closed and redis.call('ZSCORE', index, ARG.page)
if closed and not score then return 1 end
local key = closed and page_key(closed.number) or HISTORY_KEY

local is_unwanted = {}
for at = ARG_INDEX.ids, #ARGV do
  is_unwanted[ARGV[at]] = true
end
local removed = 0

local function unless_unwanted(id)
  if not is_unwanted[id] then return nil end
  removed = removed + 1
  return ''
end

local old = read_page(key)
local new = string.gsub(old, '([^\t]*\t[^\t]*)([^\n]*)\n', function(summary, ids)
  local others = string.gsub(ids, '\t(%w+)', unless_unwanted)
  return others == '' and '' or summary .. others .. '\n'
end)
if removed == 0 then return 1 end
if new == '' and not closed then return redis.call('DEL', key) end
redis.call('SET', key, new, 'KEEPTTL')
if closed then
  local tasks = closed.tasks - removed
  local member = string.format('%012d %d %d %d', closed.number, tasks, #new, closed.first_ms)
  redis.call('ZADD', index, score, member)
  redis.call('ZREM', index, ARG.page)
  redis.call('HINCRBY', HISTORY_KEY .. ':totals', 'tasks', -removed)
  redis.call('HINCRBY', HISTORY_KEY .. ':totals', 'bytes', #new - #old)
end
return 1
